# Written by `cpkit lab up lab5`.
cluster_name: lab5
cluster_endpoint: 10.203.5.100:6443
cluster_kubernetes_version: "1.36.8"
cluster_etcd_version: auto
cluster_network_policy: true
cluster_metrics_server: true
cluster_metrics_relay: true

# The machines share the kernel of their host, with its swap, its cgroups and its table of connections. No registry
# has their images: when the host's disk is nearly full, none may be deleted.
kubelet_config:
  failSwapOn: false
  failCgroupV1: false
  imageGCHighThresholdPercent: 100
  evictionHard: {memory.available: 100Mi}
kube_proxy_config: {conntrack: {maxPerCore: 0}}

ansible_user: admin
ansible_become: true
ansible_python_interpreter: /usr/bin/python3
ansible_ssh_private_key_file: ~/.local/state/cpkit/labs/lab5/id_ed25519
ansible_ssh_common_args: >-
  -o UserKnownHostsFile=~/.local/state/cpkit/labs/lab5/inventory/known_hosts
  -o StrictHostKeyChecking=yes
