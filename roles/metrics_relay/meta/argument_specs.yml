---
argument_specs:
  main:
    short_description: The metrics that services have on the loopback, for those whom the API allows to read them
    options:
      cluster_metrics_relay:
        type: bool
        default: false
        description: Whether Nodes pass on the metrics of their services to a Prometheus that may read them.
