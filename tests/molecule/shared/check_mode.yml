---
- name: Verify that check mode reports no change after converging
  hosts: localhost
  tasks:
    - name: Run the roles with --check and --diff
      ansible.builtin.command:
        argv: "{{ ['ansible-playbook', '--check', '--diff'] + inventories + [molecule_scenario_directory ~ '/converge.yml'] }}"
      vars:
        inventories: "{{ ansible_inventory_sources | map('regex_replace', '^', '--inventory=') | list }}"
      register: check_mode
      changed_when: false

    - name: Check that nothing would change
      ansible.builtin.assert:
        that:
          - check_mode.stdout is search('changed=0')
          - check_mode.stdout is not search('changed=[1-9]')
          - check_mode.stdout is search('unreachable=0 +failed=0')
        fail_msg: "{{ check_mode.stdout }}"
