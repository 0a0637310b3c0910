---
# Abort a restore and return to the old data. This works until etcd starts on the restored data, or if that data failed its
# check.
- name: Abort a restore
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_during_restore: true
        lock_kubeadm: true
  tasks:
    - name: Restore the old data on all members
      ansible.builtin.import_role:
        name: etcd_restore
        tasks_from: abort

    - name: Release the cluster lock
      ansible.builtin.import_role:
        name: lock
        tasks_from: release
