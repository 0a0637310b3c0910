---
# Give the cpkit operator SSH access to every host. `cpkit operator install` runs this playbook, and
# `cpkit operator uninstall` runs it with operator_state=absent.
- name: Lock the cluster
  hosts: control_plane:load_balancer:worker
  become: true
  any_errors_fatal: true
  roles:
    - lock

- name: Grant or revoke the operator's SSH access
  hosts: control_plane:load_balancer:worker
  become: true
  any_errors_fatal: true
  tasks:
    - name: Grant or revoke the operator's SSH access
      ansible.builtin.include_role:
        name: operator_user
        tasks_from: "{{ operator_state | default('main') }}"

- name: Release the cluster lock
  ansible.builtin.import_playbook: unlock.yml
