---
- name: Revoke the operator's sudo access
  ansible.builtin.file:
    path: /etc/sudoers.d/cpkit-operator
    state: absent

- name: Remove the operator's user
  ansible.builtin.user:
    name: cpkit-operator
    state: absent
    remove: true
    force: true
