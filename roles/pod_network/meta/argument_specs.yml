---
argument_specs:
  main:
    short_description: Run flannel as a systemd service, unless you install your own CNI plugin
    options:
      cluster_pod_network:
        type: str
        default: flannel
        choices: [flannel, none]
        description: CNI plugin for Pod networking. Use `none` to install your own.
      cluster_pod_mtu:
        type: int
        default: 1450
        description: >-
          MTU of the Pod network. Because of VXLAN overhead, it must be at least 50 bytes below the MTU of the host
          network.
      cluster_pod_cidr:
        type: str
        description: Pod CIDR, from which Pods get their IP addresses.
