---
# Lock the cluster for a run that spans several playbooks. unlock.yml releases the lock.
- name: Lock the cluster
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_kubeadm: true
