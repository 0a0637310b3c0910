---
etcd_restore__member:
  name: "{{ inventory_hostname }}"
  initial_cluster: "{{ cluster__initial_cluster }}"
  token: "{{ cluster_name }}-{{ etcd_restore_id }}"
  peer_url: "https://{{ node_address | cpkit_host_port(2380) }}"
  bump_revision: "{{ etcd_restore_revision - etcd_restore_backup_revision }}"
