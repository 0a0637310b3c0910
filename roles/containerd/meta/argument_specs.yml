---
argument_specs:
  main:
    short_description: Install containerd, runc, and the CNI plugins, configure registries, and preload images
    options:
      containerd_provider:
        type: str
        default: cpkit
        choices: [cpkit, system]
        description: >-
          Source of containerd, runc, and the CNI plugins: cpkit's binaries or the distribution's packages.
      containerd_images:
        type: list
        elements: str
        default: []
        description: >-
          Images to preload on every node, so that nodes need no registry for them. They are distributed like the
          binaries.
      containerd_registry_mirrors:
        type: dict
        default: {}
        description: Mirror URL for each registry. If a mirror is unreachable, containerd falls back to the upstream registry.
      containerd_registry_cas:
        type: dict
        default: {}
        description: CA certificates for registries and mirrors, in PEM format, keyed by host.
      containerd_registry_logins:
        type: dict
        default: {}
        description: Credentials for registries and mirrors, keyed by host. Encrypt the passwords with Ansible Vault.
      containerd_http_proxy:
        type: str
        default: ""
        description: HTTP proxy for image pulls. If empty, containerd uses the proxy that systemd sets for all services.
      containerd_no_proxy:
        type: list
        elements: str
        default: []
        description: Registry host names, IP addresses, and CIDRs that bypass the proxy.
      cluster_pod_network:
        type: str
        default: flannel
        choices: [flannel, none]
        description: CNI plugin for Pod networking. Use `none` to install your own.
