---
# Install an encryption configuration, which running API servers reload. It arrives through an inherited file descriptor, so
# only `cpkit encryption rotate` can run this playbook.
- name: Update the encryption keys, one node at a time
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - gate
    - lock
  tasks:
    - name: Remove files left by an interrupted run
      cpkit_rollback:
        path: /var/lib/cpkit/previous-encryption
        state: removed

    - name: Install the encryption configuration
      ansible.builtin.import_role:
        name: rollout
      vars:
        rollout_roles: [encryption_keys]
        rollout_what: the new encryption configuration
        rollout_restart: []
        rollout_wait: 75
        rollout_keep: /var/lib/cpkit/previous-encryption
