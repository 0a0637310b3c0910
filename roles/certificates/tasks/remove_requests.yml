---
- name: Remove completed signing requests
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ certificates_answered[inventory_hostname] | default([]) }}"
