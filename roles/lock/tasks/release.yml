---
- name: Release the cluster lock
  cpkit_lock:
    state: released
    owner: "{{ lock_owner }}"
    cluster: "{{ cluster_name }}"
  when: not ansible_check_mode
