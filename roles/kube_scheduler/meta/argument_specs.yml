---
argument_specs:
  main:
    short_description: Run kube-scheduler as a systemd service that uses the local API server
    options:
      kube_scheduler_extra_args:
        type: dict
        default: {}
        description: Additional flags for kube-scheduler.
      cluster_emulated_version:
        type: str
        default: ""
        description: Minor version that Kubernetes emulates until an upgrade is finalized. Empty disables emulation.
      cluster_feature_gates:
        type: dict
        description: Feature gates for all Kubernetes components.
