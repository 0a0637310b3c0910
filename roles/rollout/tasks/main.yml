---
# Change one node, and roll back if it does not become healthy. Replaced files are kept until then, so that resume.yml can
# finish or roll back an interrupted change.
- name: Change the node, and roll back on failure
  block:
    - name: Install the files of services that restart later
      ansible.builtin.include_role:
        name: "{{ rollout__role }}"
      loop: "{{ rollout_staged }}"
      loop_control:
        loop_var: rollout__role
      vars:
        cluster__on_change: defer
        cluster__keep: "{{ rollout_keep }}"

    - name: Install the new files
      ansible.builtin.include_role:
        name: "{{ rollout__role }}"
      loop: "{{ rollout_roles }}"
      loop_control:
        loop_var: rollout__role
      vars:
        cluster__on_change: restart
        cluster__keep: "{{ rollout_keep }}"

    - name: Wait until the node is healthy
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_stage: after
        gate_pods: "{{ rollout_pods }}"
        gate_wait: "{{ rollout_wait | int }}"
      when: not ansible_check_mode and rollout_wait | int > 0

    - name: Remove the replaced files
      cpkit_rollback:
        path: "{{ rollout_keep }}"
        state: removed

  rescue:
    - name: Roll back the change
      ansible.builtin.include_tasks: undo.yml
      vars:
        rollout__restart: "{{ rollout_restart }}"

    - name: Wait until the node is healthy again
      ansible.builtin.include_role:
        name: gate
        apply:
          ignore_errors: true # the original failure must still be reported
      vars:
        gate_stage: after
        gate_wait: "{{ rollout_wait | int }}"
      when: rollout__restored.paths | length > 0 and rollout_restart | length > 0

    - name: Report the failure
      ansible.builtin.fail:
        msg: "{{ rollout_what }} failed{{ rollout__outcome }}: {{ ansible_failed_result.msg | default('see the log', true) }}"
      vars:
        rollout__outcome: >-
          {{ (', and the node was rolled back' ~ rollout__health if rollout__restored.paths | length > 0 else '')
             ~ ('; etcd keeps its new version, which the whole etcd cluster now has' if rollout__etcd_upgraded | bool else '') }}
        rollout__health: "{{ ', but is not healthy yet' if rollout_restart | length > 0 and gate_answer is failed else '' }}"
