---
argument_specs:
  main:
    short_description: kube-apiserver as a systemd service, hardened and draining itself when it stops
    options:
      kube_apiserver_extra_args:
        type: dict
        default: {}
        description: More flags of kube-apiserver.
      kube_apiserver_audit_policy:
        type: str
        default: ""
        description: Audit policy (YAML text) to use instead of cpkit's own.
      kube_apiserver_authentication:
        type: list
        elements: dict
        default: []
        description: OIDC issuers whose tokens log people in, each as under `jwt` in Kubernetes' AuthenticationConfiguration.
      kube_apiserver_earlier_issuers:
        type: list
        elements: str
        default: []
        description: More issuers whose tokens of service accounts are accepted.
      kube_apiserver_earlier_keys:
        type: list
        elements: str
        default: []
        description: More public keys, as PEM text, whose tokens of service accounts are accepted.
      cluster_service_cidr:
        type: str
        description: Addresses of Services.
      cluster_dns_domain:
        type: str
        description: DNS domain of the cluster.
      cluster_emulated_version:
        type: str
        default: ""
        description: Minor that the component behaves like until an upgrade is finalized; none if empty.
      cluster_feature_gates:
        type: dict
        description: Feature gates of all Kubernetes components.
