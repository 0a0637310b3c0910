---
argument_specs:
  main:
    short_description: containerd with runc and network plugins, its registries, and the images that every node has
    options:
      containerd_provider:
        type: str
        default: cpkit
        choices: [cpkit, system]
        description: "Whose containerd, runc and CNI plugins run: cpkit's, or those of the machine's system."
      containerd_images:
        type: list
        elements: str
        default: []
        description: Images that every node has without a registry; they come as the binaries do.
      containerd_registry_mirrors:
        type: dict
        default: {}
        description: Mirrors that images are pulled from, by registry; the registry itself if one does not answer.
      containerd_registry_cas:
        type: dict
        default: {}
        description: CAs of registries and mirrors, as PEM text, by host.
      containerd_registry_logins:
        type: dict
        default: {}
        description: Logins of registries and mirrors, by host. Encrypt the passwords with ansible-vault.
      containerd_http_proxy:
        type: str
        default: ""
        description: Proxy through which images are pulled; the one that systemd has for all services if empty.
      containerd_no_proxy:
        type: list
        elements: str
        default: []
        description: Names, addresses and networks of registries that are reached without a proxy.
      cluster_pod_network:
        type: str
        default: flannel
        choices: [flannel, none]
        description: "What connects Pods of different nodes: flannel, or none to install another one yourself."
