---
argument_specs:
  main: &spec
    short_description: Restore etcd from a snapshot on all members at once
    options: &options
      etcd_restore_id:
        type: str
        required: true
        description: ID of this restore. A resumed run uses the same ID.
      etcd_restore_data_dir:
        type: str
        description: etcd data directory.
      etcd_restore_data_dirs:
        type: dict
        description: etcd data directory of each host, as cpkit resolved it from the node.
      etcd_restore_folder:
        type: str
        description: Root-only directory that holds the snapshot on each node during the restore.
      etcd_restore_store:
        type: str
        description: Backup location.
      etcd_restore_backup:
        type: str
        description: Backup name.
      etcd_restore_sha256:
        type: str
        description: SHA-256 digest of the snapshot.
      etcd_restore_size:
        type: int
        description: Snapshot size in bytes.
      etcd_restore_backup_revision:
        type: int
        description: etcd revision of the snapshot.
      etcd_restore_revision:
        type: int
        description: etcd revision of the restored data. It is higher than any revision that a client has seen.
      etcd_restore_key_descriptor:
        type: int
        description: Inherited file descriptor for the key that decrypts the backup.
      etcd_restore_files_descriptor:
        type: int
        description: Inherited file descriptor for the CAs and keys from the backup.
      etcd_restore_lost:
        type: list
        elements: str
        description: Nodes that are permanently lost. They must never come back with their old data.
  begin:
    short_description: Record the start of a restore on a node, to block other changes
    options: *options
  serve:
    short_description: Start the API servers and the controllers on the restored etcd
    options: *options
  reject:
    short_description: Record that the restored data failed its check, which allows an abort again
    options: *options
  abort:
    short_description: Return to the old data, before any client has used the restored data
    options: *options
  keys:
    short_description: Install the CAs and keys from a backup on hosts that lack them
    options:
      etcd_restore_files_descriptor:
        type: int
        required: true
        description: Inherited file descriptor for the CAs and keys from the backup.
