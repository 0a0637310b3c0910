---
# Untaint before labeling. The label marks this step as done, so a taint that someone adds later is kept.
- name: Check whether a single-node cluster is new
  ansible.builtin.command:
    argv: >-
      {{ cluster_addons__kubectl + ['get', 'node', cluster__members[0], '--output=jsonpath={.metadata.labels}'] }}
  register: cluster_addons__new
  until: cluster_addons__new is success # the kubelet may not have registered the node yet
  retries: "{{ 30 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  changed_when: false
  when: cluster_addons__alone

- name: Remove the control-plane taint in a single-node cluster
  ansible.builtin.command:
    argv: "{{ cluster_addons__kubectl + ['taint', 'nodes', '--'] + cluster__members + [cluster_addons__label ~ ':NoSchedule-'] }}"
  register: cluster_addons__untainted
  run_once: true
  changed_when: cluster_addons__untainted.rc == 0
  failed_when: cluster_addons__untainted.rc != 0 and 'not found' not in cluster_addons__untainted.stderr
  when: cluster_addons__new.stdout | default(cluster_addons__label) is not search(cluster_addons__label)

- name: Label the control-plane nodes
  ansible.builtin.command:
    argv: "{{ cluster_addons__kubectl + ['label', '--overwrite', 'nodes', '--'] + cluster__members + cluster_addons__labels }}"
  register: cluster_addons__labelled
  until: cluster_addons__labelled is success
  retries: "{{ 30 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  changed_when: "' labeled' in cluster_addons__labelled.stdout | replace(' not labeled', '')"
  when: not ansible_check_mode
