---
- name: Stop the NetworkPolicy controller
  cpkit_retire:
    units: [cpkit-policy.service]

# The rules outlive the service, and would block new Pods.
- name: Delete the NetworkPolicy rules
  ansible.builtin.command:
    argv: [nft, "add table ip cpkit-policy; delete table ip cpkit-policy"]
  changed_when: true

- name: Delete the saved NetworkPolicy rules
  ansible.builtin.file:
    path: /var/lib/cpkit-policy
    state: absent
