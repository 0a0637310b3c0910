---
argument_specs:
  main:
    short_description: Update the Kubernetes binaries on a kubeadm node, as packages or files to match how they were installed
    options: &options
      kubeadm_upgrade_args:
        type: list
        elements: str
        default: []
        description: Additional options for `kubeadm upgrade`. Applies only to kubeadm clusters.
  prepare:
    short_description: Stage the new binaries, without changing anything in use
    options: *options
  control_plane:
    short_description: Upgrade a node's control plane with kubeadm
    options: *options
  kubelet:
    short_description: Upgrade the kubelet and kubectl, and update the kubelet configuration with kubeadm
    options: *options
