---
- name: Read the cluster's CAs, or create them for a new cluster
  cpkit_authorities:
    nodes: "{{ dict(pki__nodes | zip(pki__nodes | map('extract', hostvars, 'host_facts'))) }}"
    joining: "{{ pki__joining }}"
    key_type: "{{ pki_key_type }}"
    ca_days: "{{ pki_ca_days }}"
  register: pki__authorities
  run_once: true
  no_log: true
  failed_when: false

- name: Check that all nodes have the same CAs
  ansible.builtin.assert:
    that: pki__authorities.files is defined
    fail_msg: "{{ pki__authorities.msg | default('') }}"
    quiet: true
  run_once: true

- name: Issue and install the certificates
  ansible.builtin.import_tasks: install.yml
  vars:
    pki__signing: "{{ pki__authorities.files }}"
