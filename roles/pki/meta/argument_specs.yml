---
argument_specs:
  main:
    short_description: Install a control-plane node's CAs, certificates, and kubeconfigs in kubeadm's layout
    options:
      pki_key_type:
        type: str
        default: ecdsa-p256
        choices: [ecdsa-p256, rsa-2048, rsa-3072, rsa-4096]
        description: Key algorithm for all private keys.
      pki_ca_days:
        type: int
        default: 3650
        description: Validity period of the cluster, etcd, and front-proxy CAs, in days.
      pki_leaf_days:
        type: int
        default: 365
        description: Validity period of the certificates that the CAs issue, in days.
      cluster_endpoint:
        type: str
        required: true
        description: API endpoint for all clients, as HOST or HOST:PORT. With load balancers, HOST is their virtual IP (VIP).
      cluster_extra_sans:
        type: list
        elements: str
        description: Additional DNS names and IP addresses (SANs) for the API server certificate.
      cluster_dns_domain:
        type: str
        description: Cluster DNS domain.
