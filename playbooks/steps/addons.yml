---
- name: Write cpkit's objects in the API
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - lock
    - cluster_addons
