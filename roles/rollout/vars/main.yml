---
# Once all members run a new minor version, the etcd cluster version advances, and no member can start with the previous
# one.
rollout__etcd_upgraded: >-
  {{ rollout__etcd.stat.exists and rollout__etcd.stat.lnk_target | basename
     is version(rollout__versions.results | map(attribute='json.etcdcluster', default='0') | max, '<') }}
rollout__units: >-
  {{ ['etcd', 'kube-apiserver', 'kube-controller-manager', 'kube-scheduler', 'containerd', 'kubelet', 'kube-proxy']
     if inventory_hostname in groups['control_plane'] else ['haproxy', 'keepalived'] }}
