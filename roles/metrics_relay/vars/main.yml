---
metrics_relay__control_plane: "{{ inventory_hostname in groups['control_plane'] }}"
metrics_relay__balancers: "{{ groups['load_balancer'] | default([]) if metrics_relay__control_plane else [] }}"
metrics_relay__settings:
  address: "{{ node_address }}"
  port: 10280
  pki: /etc/kubernetes/pki
  api: "https://{{ cluster__endpoint }}"
  sources: "{{ metrics_relay__of_nodes | combine(metrics_relay__of_control_plane if metrics_relay__control_plane else {}) }}"
  balancers: >-
    {{ dict(metrics_relay__balancers | zip(metrics_relay__balancers | map('extract', hostvars, 'node_address')
                                           | map('cpkit_host_port', 8405) | map('regex_replace', '^', 'https://'))) }}
metrics_relay__of_nodes:
  kube-proxy: http://127.0.0.1:10249
metrics_relay__of_control_plane:
  etcd: http://127.0.0.1:2381
  kube-controller-manager: https://127.0.0.1:10257
  kube-scheduler: https://127.0.0.1:10259
