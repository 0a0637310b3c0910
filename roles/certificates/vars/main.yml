---
# The host that has the CA keys: the node itself or, for a worker, any control-plane node.
certificates__signer: >-
  {{ hostvars[inventory_hostname] if inventory_hostname in groups['control_plane']
     else groups['control_plane'] | map('extract', hostvars) | selectattr('host_facts', 'defined') | first }}
