---
argument_specs:
  main:
    short_description: Kubernetes and etcd binaries under /opt/cpkit, verified on the node
    options:
      artifacts_source:
        type: str
        default: auto
        description: >-
          Where binaries come from, auto or the mirror (directory, tar or URL) to use instead. The role itself only uses
          the controller's cache, which cpkit artifacts fetch fills.
      cluster_kubernetes_version:
        type: str
        description: Kubernetes version, as 1.36.3.
      cluster_etcd_version:
        type: str
        description: >-
          etcd version. With auto, the one that comes with the patch of Kubernetes; if empty, the one that came with its
          minor.
