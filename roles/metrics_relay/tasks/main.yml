---
- name: Configure the metrics relay
  cpkit_files:
    files:
      - {path: /etc/cpkit/metrics_relay.py, content: "{{ lookup('file', 'metrics_relay.py') }}", mode: "0644"}
      - {path: /etc/cpkit/metrics.json, content: "{{ metrics_relay__settings | to_nice_json }}\n", mode: "0644"}
      - path: /etc/systemd/system/cpkit-metrics.service
        content: "{{ lookup('file', 'cpkit-metrics.service') }}\n"
        mode: "0644"
    unit: cpkit-metrics.service
    absent: "{{ not cluster_metrics_relay }}"
    on_change: restart # nothing in the cluster depends on it
  register: metrics_relay__unit
  when: cluster_metrics_relay or 'cpkit-metrics' in host_facts.own_units
