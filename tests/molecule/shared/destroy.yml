---
- name: Delete the hosts
  hosts: localhost
  tasks:
    - name: Delete the lab
      ansible.builtin.command:
        argv: ["{{ ansible_playbook_python }}", -m, cpkit, lab, down, "{{ molecule_yml.platforms[0].name }}"]
      register: down
      changed_when: down.rc == 0
      failed_when: down.rc != 0 and 'there is no lab' not in down.stderr

    - name: Remove the link to the inventory
      ansible.builtin.file:
        path: "{{ molecule_ephemeral_directory }}/lab"
        state: absent
