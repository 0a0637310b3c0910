---
- name: Install missing packages
  ansible.builtin.include_role:
    name: node
    tasks_from: packages
  vars:
    node_packages: "{{ load_balancer__missing }}"
  when: load_balancer__missing | length > 0

- name: Find the interface that has the node's address
  ansible.builtin.command: ip -brief address show to {{ node_address }}
  register: load_balancer__address
  changed_when: false
  check_mode: false
  when: not load_balancer_interface

- name: Check that an interface has the node's address
  ansible.builtin.assert:
    that: load_balancer__interface | length > 0
    fail_msg: "no interface has the address {{ node_address }}. Check node_address in the inventory"
    quiet: true

# TLS requires a server certificate, although no client verifies this one. What matters is that HAProxy verifies its
# clients.
- name: Generate a certificate for the HAProxy metrics endpoint
  ansible.builtin.command:
    argv: [openssl, req, -x509, -nodes, -days, "36500", -subj, /CN=metrics,
           -keyout, /etc/haproxy/metrics.pem, -out, /etc/haproxy/metrics.pem]
    creates: /etc/haproxy/metrics.pem
  when: cluster_metrics_relay and not host_facts.metrics_certificate

- name: Install and start HAProxy
  cpkit_files:
    files:
      - {path: /etc/haproxy/kubernetes-ca.crt, content: "{{ load_balancer__authority }}", mode: "0644"}
      - {path: /etc/haproxy/reloaded.lua, content: "{{ lookup('file', 'reloaded.lua') }}", mode: "0644"}
      - {path: /etc/haproxy/haproxy.cfg, content: "{{ lookup('template', 'haproxy.cfg.j2') }}", mode: "0644"}
    unit: haproxy.service
    on_change: reload
    ready_url: http://127.0.0.1:8404/alive
    timeout: 20
    keep: "{{ cluster__keep }}"

- name: Install and start keepalived
  cpkit_files:
    files:
      - {path: /etc/keepalived/keepalived.conf, content: "{{ lookup('template', 'keepalived.conf.j2') }}", mode: "0644"}
      - path: /etc/systemd/system/keepalived.service.d/cpkit.conf
        content: "{{ lookup('template', 'keepalived.service.j2') }}"
        mode: "0644"
    unit: keepalived.service
    on_change: reload
    keep: "{{ cluster__keep }}"
