---
# An interrupted run may have left a node down with broken files. That node must recover before any other node is changed.
# It keeps the new files if it is healthy, and is rolled back otherwise.
- name: Resume interrupted changes, one node at a time
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - lock
  tasks:
    - name: Finish or roll back the change
      ansible.builtin.import_role:
        name: rollout
        tasks_from: resume

    - name: Start the services that are down
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: started
      loop: [etcd, kube-apiserver, kube-controller-manager, kube-scheduler]
