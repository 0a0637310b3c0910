---
argument_specs:
  main:
    short_description: Remove a host from the cluster without deleting its data
    options: &options
      retire_etcd_data_dir:
        type: str
        description: etcd data directory.
  pods:
    short_description: Stop the kubelet and all containers, and unmount their volumes
    options: *options
  serving:
    short_description: Stop the controllers and the API server, and leave etcd running
    options: *options
  timers:
    short_description: Stop the certificate and backup timers that cpkit's first release installed
    options: *options
  data:
    short_description: Stop etcd, and move its data aside for a new member
    options: *options
