---
# Install everything that needs no service restart: users, binaries that are not in use yet, and certificates.
- name: Lock the cluster and prepare the hosts
  hosts: control_plane:load_balancer:worker
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
        lock__inspect: true
    - role: node

- name: Install binaries and certificates
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  roles:
    - artifacts
    - pki
