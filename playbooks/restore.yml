---
# Restore etcd from a backup on all nodes at once. `cpkit restore etcd` runs this playbook one tag at a time. It passes the
# backup's keys through inherited file descriptors, and checks etcd before the API servers start.
#
# New hosts, which lack more than the etcd data (etcd_restore_lacking), are prepared first. No service starts on them yet,
# because an API server without the data would show an empty cluster to clients that trust its CA.
- name: Restore the keys on new hosts
  hosts: "{{ etcd_restore_lacking | default([], true) | join(':') or 'none' }}"
  become: true
  any_errors_fatal: true
  tags: prepare
  roles:
    - lock
    - node
  tasks:
    # From this point on, bootstrap refuses to start an empty cluster on these hosts.
    - name: Record the start of the restore
      ansible.builtin.import_role:
        name: etcd_restore
        tasks_from: begin

    - name: Install the CAs and keys from the backup
      ansible.builtin.import_role:
        name: etcd_restore
        tasks_from: keys

- name: Install binaries and certificates on new hosts
  hosts: "{{ etcd_restore_lacking | default([], true) | join(':') or 'none' }}"
  become: true
  any_errors_fatal: true
  tags: prepare
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
    - role: artifacts
    - role: pki
      vars:
        pki__joining: "{{ etcd_restore_lacking }}"

- name: Start the load balancers
  hosts: load_balancer
  become: true
  any_errors_fatal: true
  tags: prepare
  roles:
    - role: lock
    - role: node
    - role: load_balancer
      vars:
        load_balancer__authority: "{{ hostvars[etcd_restore_lacking | first].pki__authorities.files['/etc/kubernetes/pki/ca.crt'] }}"

# This comes last, because a host that has its units counts as fully prepared.
- name: Install the systemd units on new hosts without starting them
  hosts: "{{ etcd_restore_lacking | default([], true) | join(':') or 'none' }}"
  become: true
  any_errors_fatal: true
  tags: prepare
  vars:
    cluster__start: false
  roles:
    - etcd
    - kube_apiserver
    - kube_controller_manager
    - kube_scheduler

- name: Restore etcd
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: etcd
  roles:
    - role: lock
      vars:
        lock_kubeadm: "{{ not cluster_external_etcd }}"
    - etcd_restore

- name: Start the API servers and the controllers
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: control_plane
  roles:
    - role: lock
      vars:
        lock_kubeadm: "{{ not cluster_external_etcd }}"
  tasks:
    - name: Start the API servers and the controllers
      ansible.builtin.import_role:
        name: etcd_restore
        tasks_from: serve

    - name: Release the cluster lock
      ansible.builtin.import_role:
        name: lock
        tasks_from: release
