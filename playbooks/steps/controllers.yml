---
# Run this after kube-apiserver is updated on all nodes. Controllers must not be newer than any API server.
- name: Update kube-controller-manager and kube-scheduler, one node at a time
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - role: gate
    - role: lock
    - role: artifacts # selects the matching kubeadm and kubectl
    - role: rollout
      vars:
        rollout_roles: [kube_controller_manager, kube_scheduler]
        rollout_what: kube-controller-manager and kube-scheduler {{ cluster__kubernetes }}
