---
# Serve a temporary copy of a stopped etcd member's data, so that cpkit can back it up. Like every backup, this takes no
# lock: it must work while other nodes are down and while a failed run still holds the lock.
- name: Serve a copy of etcd's data
  hosts: control_plane
  become: true
  roles:
    - etcd_copy
