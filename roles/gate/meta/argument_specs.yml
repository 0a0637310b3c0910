---
argument_specs:
  main:
    short_description: Check whether this node is safe to take down, or whether it is healthy again
    options:
      gate_stage:
        type: str
        default: before
        choices: [before, after]
        description: Whether the check runs before or after the node is changed.
      gate_wait:
        type: int
        default: 60
        description: Seconds to wait for the gate to pass.
      gate_allow_degraded:
        type: bool
        default: false
        description: Whether to require only quorum, instead of requiring all other nodes to be healthy.
      gate_ignore:
        type: list
        elements: str
        default: []
        description: Checks to ignore for this node, because the change fixes them or they were already failing.
      gate_pods:
        type: bool
        default: false
        description: Whether the node must also be able to run Pods.
      gate_asked:
        type: bool
        default: false
        description: Whether the caller has just checked that the node is safe to take down, as cpkit commands do.
