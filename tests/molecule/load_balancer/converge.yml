---
- name: Create the CA that the load balancers use to verify API servers
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
    - node
    - pki

- name: Install and start the load balancers
  hosts: load_balancer
  become: true
  any_errors_fatal: true
  roles:
    - lock
    - node
    - load_balancer

- name: Release the cluster lock
  ansible.builtin.import_playbook: ../../../playbooks/unlock.yml
