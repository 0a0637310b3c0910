---
- name: Read the CA that signs worker certificates
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
        lock_kubeadm: true

- name: Renew worker certificates without a restart
  hosts: worker
  become: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'request_paths' if certificates_signed | default({}) else 'pki_paths') }}"
        lock_kubeadm: "{{ not certificates_signed | default({}) }}"
    - role: certificates
