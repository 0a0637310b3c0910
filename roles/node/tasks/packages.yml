---
# A host that has just booted may be busy with automatic updates for minutes.
- name: Install packages
  block:
    - name: Install packages once the package manager is free
      ansible.builtin.package:
        name: "{{ node_packages }}"
        state: present
        lock_timeout: 300

  rescue:
    # A new host has no package index, and a stale index lists versions that mirrors no longer have.
    - name: Update the package index and install packages
      ansible.builtin.package:
        name: "{{ node_packages }}"
        state: present
        lock_timeout: 300
        update_cache: true
