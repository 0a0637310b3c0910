---
# Only the lock's owner can release it. `cpkit unlock` passes the owner that it read from the nodes.
- name: Release the cluster lock
  hosts: control_plane
  become: true
  tasks:
    - name: Release the cluster lock
      ansible.builtin.import_role:
        name: lock
        tasks_from: release
