---
# Once all members run a new minor, the cluster has its version, and no member starts with the one before.
rollout__etcd_upgraded: >-
  {{ rollout__etcd.stat.exists and rollout__etcd.stat.lnk_target | basename
     is version(rollout__versions.results | map(attribute='json.etcdcluster', default='0') | max, '<') }}
rollout__units: >-
  {{ ['etcd', 'kube-apiserver', 'kube-controller-manager', 'kube-scheduler', 'containerd', 'kubelet', 'kube-proxy']
     if inventory_hostname in groups['control_plane'] else ['haproxy', 'keepalived'] }}
