---
# Manage signing requests for an external CA: create new ones (certificates_requested) and remove completed ones
# (certificates_answered). Nothing in use changes. rotate_certs.yml installs the signed certificates.
- name: Create and remove signing requests
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'request_paths') }}"
  tasks:
    - name: Create keys and signing requests
      ansible.builtin.import_role:
        name: certificates
        tasks_from: request
      when: certificates_requested | default({}) | length > 0

    - name: Remove completed signing requests
      ansible.builtin.import_role:
        name: certificates
        tasks_from: remove_requests
