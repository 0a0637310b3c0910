---
# The nodes whose files were read, and the subset that is joining a running cluster and has no etcd data yet.
pki__nodes: "{{ ansible_play_hosts }}"
pki__joining: []
# Worker certificates are signed by the CAs that were just read or created, or else by those on a control-plane node.
pki__servers: "{{ groups['control_plane'] | map('extract', hostvars) | selectattr('host_facts', 'defined') }}"
pki__signing: >-
  {{ (pki__servers | selectattr('pki__authorities', 'defined') | map(attribute='pki__authorities.files') | first)
     | default(pki__servers | map(attribute='host_facts.files') | first) }}
pki__directories: >-
  {{ [{'path': '/etc/kubernetes', 'mode': '0755'}, {'path': '/etc/kubernetes/pki', 'mode': '0755'}]
     + ([{'path': '/etc/kubernetes/pki/etcd', 'mode': '0755'}] if inventory_hostname in groups['control_plane'] else []) }}
