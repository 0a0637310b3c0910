# Page on the critical alerts. The delays are long enough that a rolling change does not trigger them.
groups:
  - name: cpkit-cluster
    rules:
      - alert: EtcdWithoutLeader
        expr: max(etcd_server_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "etcd has no leader, so the cluster cannot accept writes. Run cpkit health."
      - alert: ControlPlanePartDown
        expr: up{job=~"etcd|kube-apiserver|kube-controller-manager|kube-scheduler"} == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} is down. Another failure may stop the cluster."
      - alert: EtcdNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "etcd on {{ $labels.instance }} is close to its quota and will reject writes. Run cpkit etcd defrag."
      - alert: ApiFails
        expr: sum(rate(apiserver_request_total{code=~"5.."}[5m])) / sum(rate(apiserver_request_total[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "More than 5% of API requests are failing."
      - alert: NobodyElected
        expr: max by (job) (leader_election_master_status) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no elected leader."
      - alert: BalancerDown
        expr: max by (balancer) (cpkit_balancer_up) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "HAProxy on {{ $labels.balancer }} is down."
      - alert: BalancerWithoutServers
        expr: max by (balancer) (haproxy_backend_active_servers{proxy="kube-apiserver"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.balancer }} cannot reach any ready API server."
      - alert: EtcdDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "etcd on {{ $labels.instance }} has high fsync latency."
      - alert: EtcdChangesLeaders
        expr: max(increase(etcd_server_leader_changes_seen_total[1h])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "etcd is changing leaders frequently. Check disk and network latency."
      - alert: NodePartDown
        expr: up{job=~"kubelet|kube-proxy"} == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} is down."
