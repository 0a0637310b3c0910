# For an in-cluster Prometheus whose service account is bound to the cpkit:metrics-reader ClusterRole.
global: {scrape_interval: 30s, evaluation_interval: 30s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: kubelet
    <<: &nodes
      scheme: https
      tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
      authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
    kubernetes_sd_configs: &all [{role: node}]

  - job_name: kube-proxy
    <<: *nodes
    kubernetes_sd_configs: *all
    metrics_path: /metrics/kube-proxy
    relabel_configs: &relay
      - {source_labels: [__meta_kubernetes_node_address_InternalIP], target_label: __address__, replacement: "$1:10280"}

  - job_name: kube-apiserver
    <<: *nodes
    kubernetes_sd_configs: &control-plane
      - {role: node, selectors: [{role: node, label: node-role.kubernetes.io/control-plane}]}
    relabel_configs:
      - {source_labels: [__meta_kubernetes_node_address_InternalIP], target_label: __address__, replacement: "$1:6443"}

  - job_name: etcd
    <<: *nodes
    kubernetes_sd_configs: *control-plane
    metrics_path: /metrics/etcd
    relabel_configs: *relay

  - job_name: kube-controller-manager
    <<: *nodes
    kubernetes_sd_configs: *control-plane
    metrics_path: /metrics/kube-controller-manager
    relabel_configs: *relay

  - job_name: kube-scheduler
    <<: *nodes
    kubernetes_sd_configs: *control-plane
    metrics_path: /metrics/kube-scheduler
    relabel_configs: *relay

  # Each control-plane node reports every load balancer, so aggregate with `max by (balancer)`.
  - job_name: balancers
    <<: *nodes
    kubernetes_sd_configs: *control-plane
    metrics_path: /metrics/balancers
    relabel_configs: *relay
