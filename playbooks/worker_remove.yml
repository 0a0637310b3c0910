---
# Stop workers and move their files aside. Nothing is deleted. `cpkit node remove` drains them first.
- name: Lock the cluster
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - lock

- name: Stop the workers and move their files aside
  hosts: worker
  become: true
  any_errors_fatal: true
  roles:
    - lock
  tasks:
    - name: Stop the kubelet and all Pods
      ansible.builtin.import_role:
        name: retire
        tasks_from: pods

    - name: Move the files aside
      ansible.builtin.import_role:
        name: retire
