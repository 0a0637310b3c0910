---
- name: Update the CAs that HAProxy trusts
  cpkit_files:
    files:
      - {path: /etc/haproxy/kubernetes-ca.crt, content: "{{ load_balancer__authority }}", mode: "0644"}
    unit: haproxy.service
    on_change: reload
    ready_url: http://127.0.0.1:8404/alive
    timeout: 20
