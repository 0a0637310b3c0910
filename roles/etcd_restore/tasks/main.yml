---
# No running service is touched until every node has the restored data. Each task finishes on all nodes before the next one
# starts. This ensures that no member starts with the restored data while another could start with the old data.
- name: Check that the restore includes all nodes
  ansible.builtin.assert:
    that: ansible_play_hosts | sort == groups['control_plane'] | difference(etcd_restore_lost) | sort
    fail_msg: >-
      A restore changes all control-plane nodes at once. Remove --limit, and either start the other nodes or list them in
      etcd_restore_lost.
    quiet: true

- name: Begin the restore
  ansible.builtin.import_tasks: begin.yml

- name: Install etcdutl on kubeadm nodes
  cpkit_binaries:
    kubernetes: "{{ cluster__kubernetes }}"
    etcd: "{{ cluster__etcd }}"
    only: [etcdutl]
    select: []
  when: not cluster__layout.managed

- name: Copy the snapshot to all nodes
  cpkit_snapshot:
    store: "{{ etcd_restore_store }}"
    backup: "{{ etcd_restore_backup }}"
    sha256: "{{ etcd_restore_sha256 }}"
    size: "{{ etcd_restore_size }}"
    folder: "{{ etcd_restore_folder }}"
    key_descriptor: "{{ etcd_restore_key_descriptor }}"

- name: Restore the snapshot next to the old data
  cpkit_restore:
    stage: prepared
    restore: "{{ etcd_restore_id }}"

- name: Stop the controllers and the API servers, and block service restarts
  cpkit_restore:
    stage: quiet
    restore: "{{ etcd_restore_id }}"

- name: Stop etcd and switch to the restored data
  cpkit_restore:
    stage: switched
    restore: "{{ etcd_restore_id }}"

- name: Start etcd with the restored data
  cpkit_restore:
    stage: started
    restore: "{{ etcd_restore_id }}"
