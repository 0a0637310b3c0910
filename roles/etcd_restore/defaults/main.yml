---
etcd_restore_data_dirs: {}
etcd_restore_data_dir: "{{ etcd_restore_data_dirs[inventory_hostname] | default(etcd_data_dir) }}"
etcd_restore_folder: /var/lib/cpkit/restore
etcd_restore_store: ""
etcd_restore_backup: ""
etcd_restore_sha256: ""
etcd_restore_size: 0
etcd_restore_backup_revision: 0
etcd_restore_revision: 0
etcd_restore_key_descriptor: -1
etcd_restore_files_descriptor: -1
etcd_restore_lost: []
