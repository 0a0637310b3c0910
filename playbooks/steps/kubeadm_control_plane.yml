---
- name: Upgrade the control plane with kubeadm, one node at a time
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - gate
    - role: lock
      vars:
        lock_kubeadm: true
  tasks:
    - name: Upgrade the node's control plane with kubeadm
      ansible.builtin.import_role:
        name: kubeadm
        tasks_from: control_plane

    - name: Wait until the node is healthy
      ansible.builtin.import_role:
        name: gate
      vars:
        gate_stage: after
        gate_wait: 180
