---
- name: Check that the abort includes all nodes
  ansible.builtin.assert:
    that: ansible_play_hosts | sort == groups['control_plane'] | difference(etcd_restore_lost) | sort
    fail_msg: >-
      A restore is rolled back on all control-plane nodes at once. Remove --limit, and either start the other nodes or list them
      in etcd_restore_lost.
    quiet: true

- name: Check that every node can return to the old data
  cpkit_restore:
    stage: aborting
    restore: "{{ etcd_restore_id }}"
  check_mode: true
  changed_when: false

- name: Record that the restore is aborted
  cpkit_restore:
    stage: aborting
    restore: "{{ etcd_restore_id }}"

- name: Restore the old data
  cpkit_restore:
    stage: reverted
    restore: "{{ etcd_restore_id }}"

- name: Start etcd with the old data
  cpkit_restore:
    stage: resumed
    restore: "{{ etcd_restore_id }}"

- name: Start the API servers and the controllers
  cpkit_restore:
    stage: aborted
    restore: "{{ etcd_restore_id }}"
