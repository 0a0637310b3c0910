---
# Once all members run a new minor version, the etcd cluster version advances within seconds, and from then on no member can
# start with the previous one.
rollout__etcd_upgraded: >-
  {{ rollout__etcd.stat.exists and rollout__etcd.stat.lnk_target | basename is version(rollout__etcd_cluster, '<') }}
rollout__etcd_cluster: >-
  {{ (rollout__versions.results | map(attribute='json.etcdcluster', default='0') | select('match', '[0-9]')
      + [rollout__versions.results | map(attribute='json.etcdserver', default='0') | min | regex_replace('[0-9]+$', '0')]) | max }}
rollout__etcd_files: [/opt/cpkit/etcd/current, /etc/systemd/system/etcd.service]
rollout__units: >-
  {{ ['etcd', 'kube-apiserver', 'kube-controller-manager', 'kube-scheduler', 'containerd', 'kubelet', 'kube-proxy']
     if inventory_hostname in groups['control_plane'] else ['haproxy', 'keepalived'] }}
