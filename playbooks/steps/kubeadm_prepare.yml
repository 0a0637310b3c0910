---
- name: Stage the new binaries on all nodes
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_kubeadm: true
  tasks:
    - name: Stage the new binaries
      ansible.builtin.import_role:
        name: kubeadm
        tasks_from: prepare
      vars:
        kubeadm__programs: [kubeadm, kubelet, kubectl]
