---
- name: Run in check mode on new hosts
  hosts: localhost
  tasks:
    - name: Run the roles with --check and --diff
      ansible.builtin.command:
        argv: "{{ ['ansible-playbook', '--check', '--diff'] + inventories + [molecule_scenario_directory ~ '/converge.yml'] }}"
      vars:
        inventories: "{{ ansible_inventory_sources | map('regex_replace', '^', '--inventory=') | list }}"
      register: dry_run
      changed_when: false

    - name: Check that changes are reported and no secret is printed
      ansible.builtin.assert:
        that:
          - dry_run.stdout is search('changed=[1-9]')
          - dry_run.stdout is search('unreachable=0 +failed=0')
          - "'PRIVATE KEY' not in dry_run.stdout + dry_run.stderr"
          - "'client-key-data' not in dry_run.stdout + dry_run.stderr"
          - "'secretbox' not in dry_run.stdout + dry_run.stderr"

- name: Verify that nothing was installed
  hosts: control_plane:load_balancer
  become: true
  tasks:
    - name: Find files that the roles install
      ansible.builtin.command: >-
        find /etc/cpkit /etc/kubernetes /opt/cpkit /var/lib/etcd /run/cpkit
        /etc/haproxy/kubernetes-ca.crt /etc/keepalived/keepalived.conf /etc/systemd/system/etcd.service -maxdepth 0
      register: installed
      changed_when: false
      failed_when: installed.stdout | length > 0
