---
argument_specs:
  main:
    short_description: Install the Kubernetes and etcd binaries under /opt/cpkit, and verify them on the node
    options:
      artifacts_source:
        type: str
        default: auto
        description: >-
          Download source for binaries: `auto`, or the directory, tar file, or URL of a mirror or bundle. The role reads
          only the cache on the Ansible controller, which `cpkit artifacts fetch` fills.
      cluster_kubernetes_version:
        type: str
        description: Kubernetes version, for example 1.36.3.
      cluster_etcd_version:
        type: str
        description: >-
          etcd version. `auto` selects the version that ships with the Kubernetes patch release. Empty selects the
          version that first shipped with the Kubernetes minor version.
