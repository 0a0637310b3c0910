---
# Restore etcd from a backup, on all nodes at once. cpkit restore etcd runs this one tag at a time: it passes the keys of the
# backup by inherited descriptors, and checks etcd before the API servers start.
#
# Machines that lack more than data (etcd_restore_lacking) come first. Nothing is started on them: without the data an API
# server would show an empty cluster to clients that trust its CA.
- name: Restore the keys on machines that lack them
  hosts: "{{ etcd_restore_lacking | default([], true) | join(':') or 'none' }}"
  become: true
  any_errors_fatal: true
  tags: prepare
  roles:
    - lock
    - node
  tasks:
    # From here on a bootstrap refuses to start an empty cluster on these machines.
    - name: Record that a restore begins
      ansible.builtin.import_role:
        name: etcd_restore
        tasks_from: begin

    - name: Install the CAs and keys of the backup
      ansible.builtin.import_role:
        name: etcd_restore
        tasks_from: keys

- name: Install binaries and certificates on these machines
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

# Last, because a machine that has its units lacks nothing.
- name: Install the units on these machines without starting them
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

    - name: Release the cluster's lock
      ansible.builtin.import_role:
        name: lock
        tasks_from: release
