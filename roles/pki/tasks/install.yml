---
- name: Install CAs, certificates, and kubeconfigs
  cpkit_certificates:
    authorities: "{{ pki__signing }}"
    held: "{{ host_facts.files }}"
    node: "{{ cluster__certificate_node }}"
    directories: "{{ pki__directories }}"
  register: pki__installed
  no_log: true
  failed_when: false

- name: Check that the certificates were installed
  ansible.builtin.assert:
    that: pki__installed.paths is defined
    fail_msg: "{{ pki__installed.msg | default('') }}"
    quiet: true

- name: List the changed files
  ansible.builtin.debug:
    msg: {paths: "{{ pki__installed.paths }}"}
  when: pki__installed.paths | length > 0
