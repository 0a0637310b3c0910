---
- name: Start the API servers
  cpkit_restore:
    stage: serving
    timeout_scale: "{{ cluster_timeout_scale }}"
    restore: "{{ etcd_restore_id }}"

- name: Start the controllers and remove the snapshot
  cpkit_restore:
    stage: done
    restore: "{{ etcd_restore_id }}"
