---
# Renew certificates on all nodes at once. When certificates have expired, there is no quorum or API left for a health check
# to protect. If any part of the cluster still works, use rotate_certs.yml instead.
- name: Renew expired certificates on all nodes at once
  hosts: control_plane
  become: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
        lock_kubeadm: true
    - role: certificates

- name: Renew worker certificates
  ansible.builtin.import_playbook: steps/worker_certs.yml
