---
argument_specs:
  main:
    short_description: Enforce NetworkPolicies with nftables rules that a systemd service keeps up to date
    options:
      cluster_network_policy:
        type: bool
        default: false
        description: Whether to enforce NetworkPolicies. Applies only with flannel.
