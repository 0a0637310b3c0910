---
- name: Have the new programs at hand on all nodes, without using them
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_kubeadm: true
  tasks:
    - name: Have the new programs at hand
      ansible.builtin.import_role:
        name: kubeadm
        tasks_from: prepare
      vars:
        kubeadm__programs: [kubeadm, kubelet, kubectl]
