---
# HAProxy and keepalived reload their configuration without dropping connections.
- name: Read the CA that the load balancers trust
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: [/etc/kubernetes/pki/ca.crt]

- name: Update the load balancers, one at a time
  hosts: load_balancer
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - gate
    - lock
  tasks:
    - name: Finish or roll back an interrupted change
      ansible.builtin.import_role:
        name: rollout
        tasks_from: resume

    - name: Update HAProxy and keepalived # noqa: var-naming[no-role-prefix]
      ansible.builtin.import_role:
        name: rollout
      vars:
        rollout_roles: [load_balancer]
        rollout_what: HAProxy or keepalived
        rollout_restart: [haproxy, keepalived]
        load_balancer__authority: >-
          {{ hostvars[node_present | default(groups['control_plane']) | first].host_facts.files['/etc/kubernetes/pki/ca.crt'] }}
