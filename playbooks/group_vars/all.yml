---
# Defaults of the variables that every role shares; cpkit/inventory/spec.py documents them.
cluster_kubernetes_version: "{{ lookup('cpkit', 'kubernetes_version') }}"
cluster_emulated_version: ""
cluster_etcd_version: ""
cluster_external_etcd: {}
cluster_service_cidr: 10.96.0.0/12
cluster_pod_cidr: 10.244.0.0/16
cluster_layout: cpkit
cluster_pod_network: flannel
cluster_pod_mtu: 1450
cluster_network_policy: false
cluster_metrics_server: false
cluster_metrics_relay: false
cluster_timeout_scale: 1
cluster_dns_domain: cluster.local
cluster_extra_sans: []
cluster_feature_gates: {}

# Where the other nodes reach a node.
node_address: "{{ ansible_host | default(inventory_hostname) }}"

# What follows from the above.
cluster__kubernetes: "{{ cluster_kubernetes_version }}"
# Until an upgrade is finalized, nodes keep their kubelet, and cpkit lets no new machine join.
cluster__kubelet: "{{ (cluster_emulated_version and lock__node.kubelet) or cluster__kubernetes }}"
# The first release installed control planes alone. They stay so unless cpkit bootstrap --kubelets sets cluster_add_kubelets,
# and new nodes are as the others.
cluster__without_kubelet: >-
  {{ inventory_hostname in groups['control_plane'] and not cluster_add_kubelets | default(false) | bool
     and (lock__node.without_kubelet
          or not lock__node.established
             and groups['control_plane'] | map('extract', hostvars) | selectattr('lock__node', 'defined')
                 | map(attribute='lock__node.without_kubelet') is any) }}
cluster__etcd: "{{ lookup('cpkit', 'etcd_version', kubernetes=cluster_kubernetes_version, etcd=cluster_etcd_version) }}"
cluster__own_runtime: "{{ containerd_provider | default('cpkit') == 'cpkit' }}"
# A restore needs neither a runtime nor a registry before the data is back; the registry may be part of that data.
cluster__with_pods: "{{ etcd_restore_lacking is not defined }}"
cluster__logins: /etc/cpkit/registry-logins.json
cluster__pause_image: "registry.k8s.io/pause:{{ lookup('cpkit', 'pause_version') }}"
cluster__coredns_image: "registry.k8s.io/coredns/coredns:v{{ lookup('cpkit', 'coredns_version') }}"
cluster__metrics_image: "registry.k8s.io/metrics-server/metrics-server:v{{ lookup('cpkit', 'metrics_server_version') }}"
cluster__policies: "{{ cluster_network_policy and cluster_pod_network == 'flannel' }}"
cluster__endpoint_host: "{{ cluster_endpoint.split(':')[0] }}"
cluster__endpoint_port: "{{ cluster_endpoint.split(':')[1] | default('6443', true) if ':' in cluster_endpoint else '6443' }}"
# Nodes that are being removed from the cluster.
cluster__leaving: []
cluster__members: "{{ groups['control_plane'] | difference(cluster__leaving) | sort }}"
cluster__initial_cluster: >-
  {{ cluster__members | zip(cluster__members | map('extract', hostvars, 'node_address')) | map('join', '=https://')
     | map('regex_replace', '^(.*)$', '\1:2380') | join(',') }}
cluster__service_address: "{{ lookup('cpkit', 'address', network=cluster_service_cidr, number=1) }}"
cluster__dns_address: "{{ lookup('cpkit', 'address', network=cluster_service_cidr, number=10) }}"
cluster__emulation: "{{ {'emulated-version': cluster_emulated_version} if cluster_emulated_version else {} }}"
cluster__gates: >-
  {{ cluster_feature_gates | dictsort | map('join', '=') | map('replace', '=True', '=true') | map('replace', '=False', '=false')
     | join(',') }}

# How roles install a service: whether they start it, what they do when the files of a running unit would change, and where
# they keep what they replace. Role rollout sets the last two.
cluster__start: true
cluster__on_change: refuse
cluster__keep: ""

# What the certificates of a node contain, and how they are made.
cluster__certificate_node:
  role: "{{ 'control_plane' if inventory_hostname in groups['control_plane'] else 'worker' }}"
  layout: "{{ cluster_layout }}"
  name: "{{ inventory_hostname }}"
  address: "{{ node_address }}"
  endpoint_host: "{{ cluster__endpoint_host }}"
  endpoint_port: "{{ cluster__endpoint_port | int }}"
  service_address: "{{ cluster__service_address }}"
  dns_domain: "{{ cluster_dns_domain }}"
  extra_sans: "{{ cluster_extra_sans }}"
  key_type: "{{ pki_key_type | default('ecdsa-p256') }}"
  leaf_days: "{{ pki_leaf_days | default(365) | int }}"
  kubelet: "{{ not cluster__without_kubelet }}"
