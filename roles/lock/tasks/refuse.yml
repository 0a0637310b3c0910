---
- name: Refuse a host that belongs to another cluster
  ansible.builtin.assert:
    that: host_facts.other_cluster is not defined
    fail_msg: "{{ host_facts.msg | default('') }}"
    quiet: true
  vars: {lock__refusal: refused}

- name: Report why the lock was not acquired
  ansible.builtin.fail:
    msg: "{{ host_facts.msg | default('') }}"
  vars: {lock__refusal: locked}
