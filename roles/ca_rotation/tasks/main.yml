---
- name: Install the CAs, certificates, and trust bundles
  cpkit_certificates:
    descriptor: "{{ ca_rotation_descriptor }}"
    held: "{{ host_facts.files }}"
    node: "{{ cluster__certificate_node }}"
    directories:
      - {path: /var/lib/cpkit/rotation, mode: "0700"}
    keep: "{{ cluster__keep }}"
  register: ca_rotation__installed
  no_log: true
  failed_when: false

- name: Check that the files were installed
  ansible.builtin.assert:
    that: ca_rotation__installed.paths is defined
    fail_msg: "{{ ca_rotation__installed.msg | default('') }}"
    quiet: true

# The reverse order makes systemd stop the API server before the etcd member that it uses.
- name: Restart services that load CAs only at startup # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: "{{ ['systemctl', 'restart'] + ca_rotation_restart | reverse | list }}"
  changed_when: true
  when: ca_rotation_restart | length > 0
