---
# `cpkit upgrade rolling` drains the nodes first.
- name: Update the kubelets in batches
  hosts: control_plane:worker
  become: true
  serial: "{{ kubelets_at_once | default(1) }}"
  any_errors_fatal: true
  roles:
    - role: gate
      when: inventory_hostname in groups['control_plane']
    - role: lock
      vars:
        lock_kubeadm: true
  tasks:
    - name: Update the kubelet
      ansible.builtin.import_role:
        name: kubeadm
        tasks_from: kubelet
      vars:
        kubeadm__programs: [kubeadm, kubelet, kubectl]

    - name: Wait until the node can run Pods
      ansible.builtin.import_role:
        name: gate
      vars:
        gate_stage: after
        gate_pods: true
        gate_wait: 90
