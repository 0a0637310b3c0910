---
load_balancer__programs: "{{ ['haproxy', 'keepalived', 'curl'] + (['openssl'] if cluster_metrics_relay else []) }}"
load_balancer__missing: "{{ load_balancer__programs | difference(host_facts.programs) }}"
# Each line of `ip -brief` starts with the interface name, or with interface@peer.
load_balancer__interface: >-
  {{ load_balancer_interface or (load_balancer__address.stdout | split | first | default('') | split('@') | first) }}
load_balancer__authority: "{{ hostvars[groups['control_plane'] | first].pki__authorities.files['/etc/kubernetes/pki/ca.crt'] }}"
