---
- name: Stage the binaries on all nodes
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
    - role: artifacts
      vars:
        artifacts__select: []
