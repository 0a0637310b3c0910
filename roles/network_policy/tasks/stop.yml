---
- name: Stop what enforces NetworkPolicies
  cpkit_retire:
    units: [cpkit-policy.service]

# They outlast the service, and would cut off new Pods.
- name: Delete its rules
  ansible.builtin.command:
    argv: [nft, "add table ip cpkit-policy; delete table ip cpkit-policy"]
  changed_when: true
