---
- name: Apply the cluster add-ons
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - lock
    - cluster_addons
