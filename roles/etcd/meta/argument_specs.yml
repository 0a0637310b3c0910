---
argument_specs:
  main:
    short_description: Run etcd as a systemd service under a dedicated user, with mutual TLS for clients and peers
    options:
      etcd_data_dir:
        type: str
        default: /var/lib/etcd
        description: etcd data directory.
      etcd_quota_backend_bytes:
        type: int
        default: 8589934592
        description: etcd database quota in bytes. etcd rejects writes when the database reaches this size.
      etcd_auto_compaction_retention:
        type: str
        default: 8h
        description: How much history etcd's auto-compaction keeps. The API server also compacts every 5 minutes.
      etcd_heartbeat_interval_ms:
        type: int
        default: 100
        description: Raft heartbeat interval in milliseconds.
      etcd_election_timeout_ms:
        type: int
        default: 1000
        description: Raft election timeout in milliseconds. Must be at least 5 times the heartbeat interval.
      etcd_extra_args:
        type: dict
        default: {}
        description: Additional flags for etcd.
