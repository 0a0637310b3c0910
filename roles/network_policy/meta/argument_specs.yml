---
argument_specs:
  main:
    short_description: NetworkPolicies as rules of nftables, kept up to date by a systemd service
    options:
      cluster_network_policy:
        type: bool
        default: false
        description: Whether NetworkPolicies are enforced, where the Pod network is flannel.
