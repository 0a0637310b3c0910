---
argument_specs:
  main:
    short_description: Run kube-apiserver as a hardened systemd service with graceful shutdown
    options:
      kube_apiserver_extra_args:
        type: dict
        default: {}
        description: Additional flags for kube-apiserver.
      kube_apiserver_audit_policy:
        type: str
        default: ""
        description: Audit policy, as YAML text. Replaces cpkit's default policy.
      kube_apiserver_authentication:
        type: list
        elements: dict
        default: []
        description: >-
          OIDC issuers for user authentication. Each entry has the format of a `jwt` item in a Kubernetes
          AuthenticationConfiguration.
      kube_apiserver_earlier_issuers:
        type: list
        elements: str
        default: []
        description: Additional issuers whose service account tokens are accepted.
      kube_apiserver_earlier_keys:
        type: list
        elements: str
        default: []
        description: Additional public keys, in PEM format, for verifying service account tokens.
      cluster_service_cidr:
        type: str
        description: Service CIDR, from which Services get their cluster IPs.
      cluster_dns_domain:
        type: str
        description: Cluster DNS domain.
      cluster_emulated_version:
        type: str
        default: ""
        description: Minor version that Kubernetes emulates until an upgrade is finalized. Empty disables emulation.
      cluster_feature_gates:
        type: dict
        description: Feature gates for all Kubernetes components.
