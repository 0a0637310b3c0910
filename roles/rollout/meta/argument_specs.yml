---
argument_specs:
  main:
    short_description: Change one node, wait until it is healthy, and roll back on failure
    options: &options
      rollout_roles:
        type: list
        elements: str
        default: []
        description: Roles that make the change.
      rollout_staged:
        type: list
        elements: str
        default: []
        description: Roles whose files are installed first, without a restart. They must also be in rollout_roles.
      rollout_what:
        type: str
        description: Description of the change, used in the failure message.
      rollout_restart:
        type: list
        elements: str
        description: Services to restart after a rollback, in startup order.
      rollout_wait:
        type: int
        default: 90
        description: Seconds to wait for the node to become healthy. 0 skips the check.
      rollout_pods:
        type: bool
        default: false
        description: Whether the node must also be able to run Pods to count as healthy.
      rollout_keep:
        type: str
        default: /var/lib/cpkit/before-change
        description: Directory that holds the replaced files until the node is healthy.
  resume:
    short_description: Finish an interrupted change, or roll it back if the node is unhealthy
    options: *options
