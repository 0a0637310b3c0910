---
rollout_roles: []
rollout_staged: []
rollout_what: "{{ rollout_roles | map('replace', '_', '-') | join(' and ') }}"
rollout_restart: "{{ rollout_roles | map('replace', '_', '-') }}"
rollout_wait: 90
rollout_pods: false
rollout_keep: /var/lib/cpkit/before-change
