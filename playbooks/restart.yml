---
# Restart the control plane one node at a time. Each node must be healthy before the next one restarts.
- name: Restart the control plane
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - gate
    - lock
  tasks:
    # This order makes systemd stop the API server before the etcd member that it uses.
    - name: Restart the services # noqa: command-instead-of-module
      ansible.builtin.command: systemctl restart kube-scheduler kube-controller-manager kube-apiserver etcd
      changed_when: true

    - name: Check that the node is healthy
      ansible.builtin.import_role:
        name: gate
      vars:
        gate_stage: after

- name: Release the cluster lock
  ansible.builtin.import_playbook: unlock.yml
