---
- name: Install the encryption configuration
  cpkit_files:
    files: "{{ lookup('cpkit', 'secret_files', descriptor=encryption_keys_descriptor) }}"
    keep: "{{ cluster__keep }}"
  register: encryption_keys__installed
  no_log: true
  failed_when: false

- name: Check that the encryption configuration was installed
  ansible.builtin.assert:
    that: encryption_keys__installed.paths is defined
    fail_msg: "{{ encryption_keys__installed.msg | default('') }}"
    quiet: true
