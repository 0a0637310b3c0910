---
- name: Prepare every host
  hosts: control_plane:load_balancer
  become: true
  roles:
    - node
