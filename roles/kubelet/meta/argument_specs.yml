---
argument_specs:
  main:
    short_description: Run the kubelet as a systemd service, with a certificate that cpkit signs
    options:
      kubelet_config:
        type: dict
        default: {}
        description: Additional kubelet settings, as KubeletConfiguration fields.
      cluster_dns_domain:
        type: str
        description: Cluster DNS domain.
      cluster_feature_gates:
        type: dict
        description: Feature gates for all Kubernetes components.
