---
etcd__pki: /etc/kubernetes/pki/etcd
etcd__args:
  name: "{{ inventory_hostname }}"
  data-dir: "{{ etcd_data_dir }}"
  listen-client-urls: "https://{{ node_address | cpkit_host_port(2379) }},https://127.0.0.1:2379"
  advertise-client-urls: "https://{{ node_address | cpkit_host_port(2379) }}"
  listen-peer-urls: "https://{{ node_address | cpkit_host_port(2380) }}"
  initial-advertise-peer-urls: "https://{{ node_address | cpkit_host_port(2380) }}"
  listen-metrics-urls: http://127.0.0.1:2381
  cert-file: "{{ etcd__pki }}/server.crt"
  key-file: "{{ etcd__pki }}/server.key"
  client-cert-auth: "true"
  trusted-ca-file: "{{ etcd__pki }}/ca.crt"
  peer-cert-file: "{{ etcd__pki }}/peer.crt"
  peer-key-file: "{{ etcd__pki }}/peer.key"
  peer-client-cert-auth: "true"
  peer-trusted-ca-file: "{{ etcd__pki }}/ca.crt"
  tls-min-version: TLS1.2
  quota-backend-bytes: "{{ etcd_quota_backend_bytes }}"
  auto-compaction-mode: periodic
  auto-compaction-retention: "{{ etcd_auto_compaction_retention }}"
  heartbeat-interval: "{{ etcd_heartbeat_interval_ms }}"
  election-timeout: "{{ etcd_election_timeout_ms }}"
  feature-gates: InitialCorruptCheck=true,CompactHashCheck=true
  compact-hash-check-time: 1m
  watch-progress-notify-interval: 5s
  log-level: info
etcd__files:
  - {path: /opt/cpkit/etcd/current, link: "{{ cluster__etcd }}"}
  - {path: /etc/systemd/system/etcd.service, content: "{{ lookup('template', 'etcd.service.j2') }}", mode: "0600"}
# etcd reads the initial cluster only until it has a write-ahead log. The list is kept out of the unit, which would
# otherwise differ between nodes after each membership change. The unit removes this file once etcd has started.
etcd__first_start: /run/cpkit/etcd-first-start.env
etcd__first_start_files:
  - {path: "{{ etcd__first_start }}", content: "{{ lookup('template', 'etcd-first-start.env.j2') }}", mode: "0644"}
etcd__initial_cluster: "{{ cluster__initial_cluster }}"
etcd__initial_state: new
# The CA distinguishes this cluster from an earlier one with the same name on the same hosts, so that the earlier cluster's
# members and backups are not mistaken for its own.
etcd__token: "{{ cluster_name }}-{{ (pki__authorities.files['/etc/kubernetes/pki/etcd/ca.crt'] | hash('sha256'))[:16] }}"
etcd__starts_empty: >-
  {{ cluster__start and not host_facts.started and (etcd__initial_state == 'existing' or not host_facts.established) }}
