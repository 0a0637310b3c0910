---
cluster_addons__kubectl:
  - env
  - NO_PROXY=* # the host may have a proxy for other traffic
  - /opt/cpkit/kubectl/current/kubectl
  - --kubeconfig=/etc/kubernetes/admin.conf
  - --request-timeout=20s
cluster_addons__other_dns: >-
  {{ cluster_addons__dns.stdout | default('') | length > 0 and 'coredns-custom' not in cluster_addons__dns.stdout }}
cluster_addons__label: node-role.kubernetes.io/control-plane
# The same labels as kubeadm sets. The second one excludes a node from external load balancers, so a single-node cluster
# omits it.
cluster_addons__labels: >-
  {{ [cluster_addons__label ~ '=']
     + ([] if cluster_addons__alone else ['node.kubernetes.io/exclude-from-external-load-balancers=']) }}
cluster_addons__alone: "{{ groups['control_plane'] | length == 1 and groups['worker'] | default([]) | length == 0 }}"
cluster_addons__kinds: apiservices,services,deployments,rolebindings,clusterrolebindings,clusterroles,serviceaccounts
cluster_addons__off: >-
  {{ {'network-policy': cluster__policies, 'metrics-relay': cluster_metrics_relay, 'metrics-server': cluster_metrics_server}
     | dict2items | rejectattr('value') | map(attribute='key') | list }}
