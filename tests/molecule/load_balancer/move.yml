---
- name: Find the load balancer with the VIP
  ansible.builtin.command: ip -brief address show to {{ cluster__endpoint_host }}
  register: before
  changed_when: false

- name: Check that exactly one load balancer has the VIP
  ansible.builtin.assert:
    that: groups.load_balancer | map('extract', hostvars, 'before') | map(attribute='stdout') | select | length == 1
  run_once: true

- name: Stop a service on that load balancer
  ansible.builtin.command: "{{ broken_by }}"
  changed_when: true
  when: before.stdout | length > 0

- name: Check that the VIP moves to the other load balancer
  ansible.builtin.command: ip -brief address show to {{ cluster__endpoint_host }}
  register: vip
  changed_when: false
  until: (vip.stdout | length > 0) == (before.stdout | length == 0)
  retries: 50
  delay: 0.2

- name: Start the services again
  ansible.builtin.command: systemctl start haproxy keepalived
  changed_when: true

- name: Check that the recovered load balancer becomes the backup
  ansible.builtin.shell: journalctl --unit keepalived --output cat | grep -o 'Entering .* STATE' | tail -1
  register: state
  changed_when: false
  until: state.stdout == ('Entering BACKUP STATE' if before.stdout else 'Entering MASTER STATE')
  retries: 50
  delay: 0.2

- name: Find the load balancer with the VIP again
  ansible.builtin.command: ip -brief address show to {{ cluster__endpoint_host }}
  register: after
  changed_when: false
  failed_when: (after.stdout | length > 0) == (before.stdout | length > 0)
