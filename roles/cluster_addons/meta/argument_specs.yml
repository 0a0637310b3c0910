---
argument_specs:
  main:
    short_description: Apply the API objects that every cluster needs, such as node RBAC and DNS
    options: &options
      cluster_dns_domain:
        type: str
        description: Cluster DNS domain.
  nodes:
    short_description: Label the control-plane nodes
    options: *options
