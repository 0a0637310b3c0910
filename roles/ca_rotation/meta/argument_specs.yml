---
argument_specs:
  main:
    short_description: Install the CAs and certificates for one stage of a CA rotation
    options:
      ca_rotation_descriptor:
        type: int
        required: true
        description: >-
          Inherited file descriptor for the files of this stage. They never appear in a variable, an argument, or a
          file.
      ca_rotation_restart:
        type: list
        elements: str
        default: []
        choices: [etcd, kube-apiserver, kube-controller-manager, kube-scheduler]
        description: Services that read the changed files only at startup, in startup order.
