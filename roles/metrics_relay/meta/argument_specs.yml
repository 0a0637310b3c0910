---
argument_specs:
  main:
    short_description: Relay loopback-only component metrics to clients that the API server authorizes
    options:
      cluster_metrics_relay:
        type: bool
        default: false
        description: Whether nodes relay the metrics of their components to an authorized Prometheus.
