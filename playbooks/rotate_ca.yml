---
# Run one stage of a CA or service account key rotation: trust both, issue from the new one, or distrust the old one. The
# CAs arrive through an inherited file descriptor, so only `cpkit rotate-certs` can run this playbook, one tag at a time.
- name: Install this stage's CAs and certificates, one node at a time
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  tags: nodes
  roles:
    - role: gate
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
    - role: rollout
      vars:
        rollout_roles: [ca_rotation]
        rollout_what: the new CAs
        rollout_restart: "{{ ca_rotation_restart }}"
        rollout_keep: /var/lib/cpkit/previous-authorities-{{ ca_rotation_stage }}

- name: Lock the cluster
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: [load_balancers, finish]
  roles:
    - lock

- name: Update the trusted CAs, one load balancer at a time
  hosts: load_balancer
  become: true
  serial: 1
  any_errors_fatal: true
  tags: load_balancers
  roles:
    - gate
    - lock
  tasks:
    - name: Update the CAs that HAProxy trusts
      ansible.builtin.import_role:
        name: load_balancer
        tasks_from: authority

    - name: Check that the load balancer is healthy
      ansible.builtin.import_role:
        name: gate
      vars:
        gate_stage: after
      when: not ansible_check_mode

- name: Remove the distrusted CAs
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: finish
  tasks:
    - name: Remove the old CAs
      ansible.builtin.file:
        path: /var/lib/cpkit/rotation
        state: absent
