---
# Tear down a cluster: stop the services on each host and move their files aside. Nothing is deleted. Unlike `cpkit reset`,
# this playbook does not take a backup or ask for confirmation.
- name: Lock the cluster
  hosts: control_plane:load_balancer:worker
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_during_restore: true # a reset is the way out of a restore that cannot be finished

- name: Stop the kubelets and all Pods
  hosts: control_plane:worker
  become: true
  tasks:
    - name: Stop the kubelet and all Pods
      ansible.builtin.import_role:
        name: retire
        tasks_from: pods

- name: Stop the controllers and the API servers
  hosts: control_plane
  become: true
  tasks:
    - name: Stop the controllers and the API server
      ansible.builtin.import_role:
        name: retire
        tasks_from: serving

- name: Stop the remaining services and move their files aside
  hosts: control_plane:load_balancer:worker
  become: true
  roles:
    - retire

- name: Release the cluster lock
  ansible.builtin.import_playbook: unlock.yml
