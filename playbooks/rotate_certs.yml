---
# Renew certificates without restarts. Each node must serve and accept its new certificates before the next node is changed.
# Otherwise its previous certificates are restored. To select certificates, see the certificates_* variables in
# roles/certificates/meta/argument_specs.yml.
- name: Renew certificates, one node at a time
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - role: gate
      vars:
        gate_ignore: [certs.present, certs.valid, certs.chain, certs.keys, certs.names]
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'request_paths' if certificates_signed | default({}) else 'pki_paths') }}"
        lock_kubeadm: "{{ not certificates_signed | default({}) }}"
    - role: rollout
      vars:
        rollout_roles: [certificates]
        rollout_what: renewing certificates
        rollout_restart: []
        rollout_wait: 75
        rollout_keep: /var/lib/cpkit/previous

- name: Renew worker certificates
  ansible.builtin.import_playbook: steps/worker_certs.yml
