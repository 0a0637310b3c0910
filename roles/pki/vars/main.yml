---
# The control-plane nodes whose files were read, and the subset that is joining a running cluster and has no etcd data yet.
pki__nodes: "{{ ansible_play_hosts | select('in', groups['control_plane']) }}"
pki__joining: []
# Without main.yml, worker certificates are signed by the CAs of a control-plane node that an earlier play has read.
pki__signing: >-
  {{ (groups['control_plane'] | map('extract', hostvars) | selectattr('host_facts', 'defined') | first).host_facts.files }}
pki__directories: >-
  {{ [{'path': '/etc/kubernetes', 'mode': '0755'}, {'path': '/etc/kubernetes/pki', 'mode': '0755'}]
     + ([{'path': '/etc/kubernetes/pki/etcd', 'mode': '0755'}] if inventory_hostname in groups['control_plane'] else []) }}
