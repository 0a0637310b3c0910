---
- name: Stop enforcing NetworkPolicies
  ansible.builtin.include_tasks: stop.yml
  when: not cluster__policies and 'cpkit-policy' in host_facts.own_units and not ansible_check_mode

- name: Configure the NetworkPolicy controller
  cpkit_files:
    files:
      - {path: /etc/cpkit/network_policy.py, content: "{{ lookup('file', 'network_policy.py') }}", mode: "0644"}
      - {path: /etc/cpkit/nft_table.py, content: "{{ lookup('file', 'nft_table.py') }}", mode: "0644"}
      - {path: /etc/cpkit/policy_objects.py, content: "{{ lookup('file', 'policy_objects.py') }}", mode: "0644"}
      - {path: /etc/cpkit/policy_rules.py, content: "{{ lookup('file', 'policy_rules.py') }}", mode: "0644"}
      - {path: /etc/cpkit/policy_watch.py, content: "{{ lookup('file', 'policy_watch.py') }}", mode: "0644"}
      - path: /etc/systemd/system/cpkit-policy.service
        content: "{{ lookup('template', 'cpkit-policy.service.j2') }}"
        mode: "0644"
    unit: cpkit-policy.service
    absent: "{{ not cluster__policies }}"
    on_change: restart # the rules stay in place during a restart
    ready_command: [nft, list, table, ip, cpkit-policy]
    timeout: 45
  register: network_policy__unit
  when: cluster__policies or 'cpkit-policy' in host_facts.own_units
