---
argument_specs:
  main: &spec
    short_description: Bring etcd back from a snapshot, on all members at once
    options: &options
      etcd_restore_id:
        type: str
        required: true
        description: The ID of this restore; an interrupted run continues with the same.
      etcd_restore_data_dir:
        type: str
        description: etcd's data directory.
      etcd_restore_data_dirs:
        type: dict
        description: etcd's data directory on each host, as cpkit resolved it from the node.
      etcd_restore_folder:
        type: str
        description: Where the snapshot lies on the nodes meanwhile; for root alone.
      etcd_restore_store:
        type: str
        description: The store of the backup.
      etcd_restore_backup:
        type: str
        description: The backup's name.
      etcd_restore_sha256:
        type: str
        description: The digest of the snapshot.
      etcd_restore_size:
        type: int
        description: The size of the snapshot in bytes.
      etcd_restore_backup_revision:
        type: int
        description: The revision of the snapshot.
      etcd_restore_revision:
        type: int
        description: The revision that the restored data has, higher than any that a client has seen.
      etcd_restore_key_descriptor:
        type: int
        description: The open descriptor that leads to the key of the backup.
      etcd_restore_files_descriptor:
        type: int
        description: The open descriptor that leads to the CAs and keys of the backup.
      etcd_restore_lost:
        type: list
        elements: str
        description: Nodes that are gone for good, and must never come back with their old data.
  begin:
    short_description: Record on a node that a restore begins, so that nothing else changes it
    options: *options
  serve:
    short_description: Start the API servers and the controllers on the restored etcd
    options: *options
  reject:
    short_description: Record that the restored data failed its check, which allows an abort again
    options: *options
  abort:
    short_description: Go back to the old data, before any member has started on the new
    options: *options
  keys:
    short_description: Install the CAs and keys of a backup on machines that lack them
    options:
      etcd_restore_files_descriptor:
        type: int
        required: true
        description: The open descriptor that leads to the CAs and keys of the backup.
