---
# Defaults for the variables that all roles share. They are documented in cpkit/inventory/spec.py.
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

# The address that other nodes use to reach this node.
node_address: "{{ ansible_host | default(inventory_hostname) }}"

# Derived values.
cluster__kubernetes: "{{ cluster_kubernetes_version }}"
# Until an upgrade is finalized, nodes keep their kubelet version, and cpkit does not let new hosts join.
cluster__kubelet: "{{ (cluster_emulated_version and host_facts.kubelet) or cluster__kubernetes }}"
# The first release installed control planes without kubelets. They stay that way unless `cpkit bootstrap --kubelets` sets
# cluster_add_kubelets. New nodes match the existing ones.
cluster__without_kubelet: >-
  {{ inventory_hostname in groups['control_plane'] and not cluster_add_kubelets | default(false) | bool
     and (host_facts.without_kubelet
          or not host_facts.established
             and groups['control_plane'] | map('extract', hostvars) | selectattr('host_facts', 'defined')
                 | map(attribute='host_facts.without_kubelet') is any) }}
cluster__etcd: "{{ lookup('cpkit', 'etcd_version', kubernetes=cluster_kubernetes_version, etcd=cluster_etcd_version) }}"
cluster__own_runtime: "{{ containerd_provider | default('cpkit') == 'cpkit' }}"
# A restore must not depend on a runtime or a registry, because the registry may run in the cluster being restored.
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

# How roles install a service: whether to start it, what to do if a running unit's files would change, and where to keep
# replaced files. The rollout role sets the last two.
cluster__start: true
cluster__on_change: refuse
cluster__keep: ""

# Inputs for issuing a node's certificates.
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
