---
- name: Create keys and signing requests
  cpkit_certificates:
    request: "{{ certificates_requested[inventory_hostname] | default([]) }}"
    held: "{{ host_facts.files }}"
    node: "{{ cluster__certificate_node }}"
  register: certificates__requested
  no_log: true
  failed_when: false

- name: Check that the signing requests were written
  ansible.builtin.assert:
    that: certificates__requested.paths is defined
    fail_msg: "{{ certificates__requested.msg | default('') }}"
    quiet: true
