---
argument_specs:
  main:
    short_description: Run kube-proxy as a systemd service in nftables mode
    options:
      kube_proxy_config:
        type: dict
        default: {}
        description: Additional kube-proxy settings, as KubeProxyConfiguration fields.
      cluster_pod_cidr:
        type: str
        description: Pod CIDR, from which Pods get their IP addresses.
      cluster_feature_gates:
        type: dict
        description: Feature gates for all Kubernetes components.
