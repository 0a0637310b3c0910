---
argument_specs:
  main:
    short_description: Prepare a host before any cluster component runs on it
    options:
      node_address:
        type: str
        required: true
        description: IPv4 address that other nodes use to reach this host.
      cluster_name:
        type: str
        required: true
        description: Cluster name, which is recorded on the host.
  packages:
    short_description: Install distribution packages
    options:
      node_packages:
        type: list
        elements: str
        required: true
        description: Packages to install.
