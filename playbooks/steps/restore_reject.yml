---
# `cpkit restore etcd` runs this playbook if the restored data fails its check, so that --abort works again.
- name: Allow the restore to be rolled back
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_kubeadm: "{{ not cluster_external_etcd }}"
  tasks:
    - name: Reject the restored data
      ansible.builtin.import_role:
        name: etcd_restore
        tasks_from: reject
