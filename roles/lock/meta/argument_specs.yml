---
argument_specs:
  main:
    short_description: Acquire the cluster lock on a control-plane node, and read the node's state
    options: &options
      lock_owner:
        type: str
        description: Lock owner, as shown to other users. The same owner can acquire the lock again after an interrupted run.
      lock_paths:
        type: list
        elements: str
        default: []
        description: Files to read for other roles.
      lock_during_restore:
        type: bool
        default: false
        description: Whether this run is part of a restore. No other run may change a node during a restore.
      lock_kubeadm:
        type: bool
        default: false
        description: Whether the rest of the play supports kubeadm clusters.
  release:
    short_description: Release the cluster lock
    options: *options
