# Written by `cpkit lab up lab5`.
cluster_name: lab5
cluster_endpoint: 10.203.5.100:6443
cluster_kubernetes_version: "1.36.8"
cluster_etcd_version: auto
cluster_network_policy: true
cluster_metrics_server: true
cluster_metrics_relay: true

# Lab hosts share the workstation's kernel, including its swap, cgroups and conntrack table. Their images are not in
# any registry, so the kubelet must not garbage-collect them when the workstation's disk is nearly full.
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
