---
# An API server stops and starts with its local etcd member. If its new files are in place by then, it restarts only once.
- name: Update etcd and kube-apiserver, one node at a time
  hosts: control_plane
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - role: gate
    - role: lock
    - role: rollout
      vars:
        rollout_staged: [kube_apiserver]
        rollout_roles: [etcd, kube_apiserver]
        rollout_what: etcd {{ cluster__etcd }} or kube-apiserver {{ cluster__kubernetes }}
