---
- name: Record that the restored data failed its check
  cpkit_restore:
    stage: rejected
    restore: "{{ etcd_restore_id }}"
