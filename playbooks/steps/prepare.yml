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
    - role: node

- name: Install binaries and certificates
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - artifacts
    - pki

- name: Install binaries and certificates on the workers
  hosts: worker
  become: true
  any_errors_fatal: true
  roles:
    - role: artifacts
  tasks:
    - name: Install the certificates
      ansible.builtin.import_role:
        name: pki
        tasks_from: install
