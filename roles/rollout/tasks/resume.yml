---
- name: Check for an interrupted change
  ansible.builtin.find:
    # Load balancers reload their services, so they never have a pending restart.
    paths: "{{ [rollout_keep | dirname] + (['/run/cpkit'] if inventory_hostname in groups['control_plane'] else []) }}"
    patterns: ["{{ rollout_keep | basename }}", "*.pending"]
    file_type: any
  register: rollout__found

- name: Keep the change if the node is healthy, or roll it back
  when: rollout_keep in rollout__found.files | map(attribute='path')
  block:
    - name: Check that no unit is waiting for a restart
      ansible.builtin.assert:
        that: rollout__found.matched == 1
        quiet: true

    - name: Check that the node is healthy
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_stage: after
        gate_wait: 15

    - name: Remove the replaced files
      cpkit_rollback:
        path: "{{ rollout_keep }}"
        state: removed

  rescue:
    - name: Check that the node is safe to change
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_stage: before

    - name: Roll back the change
      ansible.builtin.include_tasks: undo.yml
      vars:
        rollout__restart: "{{ rollout__units }}"
