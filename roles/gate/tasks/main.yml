---
- name: Run the health gate for this node
  cpkit_gate:
    stage: "{{ gate_stage }}"
    wait: "{{ gate_wait }}"
    allow_degraded: "{{ gate_allow_degraded and gate_stage == 'before' }}"
    ignore: "{{ gate_ignore }}"
    pods: "{{ gate_pods }}"
  when: gate_stage == 'after' or not gate_asked
  register: gate_answer
