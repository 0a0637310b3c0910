---
- name: Install the CAs and keys from the backup
  cpkit_files:
    files: "{{ lookup('cpkit', 'secret_files', descriptor=etcd_restore_files_descriptor) }}"
    directories:
      - {path: /etc/kubernetes, mode: "0755"}
      - {path: /etc/kubernetes/pki, mode: "0755"}
      - {path: /etc/kubernetes/pki/etcd, mode: "0755"}
  register: etcd_restore__keys
  no_log: true
  failed_when: false

- name: Check that the keys were installed
  ansible.builtin.assert:
    that: etcd_restore__keys.paths is defined
    fail_msg: "{{ etcd_restore__keys.msg | default('') }}"
    quiet: true
