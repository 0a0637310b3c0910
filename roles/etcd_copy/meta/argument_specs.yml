---
argument_specs:
  main:
    short_description: Serve a temporary copy of a stopped etcd member's data on loopback
    options:
      etcd_copy_data_dir:
        type: str
        required: true
        description: The member's data directory on the host.
      etcd_copy_wal_dir:
        type: str
        required: true
        description: The member's WAL directory. Empty if it is inside the data directory.
      etcd_copy_pid:
        type: int
        required: true
        description: The member's process ID, or 0 if it is not running.
      etcd_copy_binary:
        type: str
        required: true
        description: Local etcd binary to upload if the member is a static Pod. Empty if it is a systemd service.
      etcd_copy_args:
        type: list
        elements: str
        required: true
        description: Flags for the etcd that serves the copy, except its data directory.
