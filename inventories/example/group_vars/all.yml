# yaml-language-server: $schema=../.schema/variables.json
# Variables of the cluster example. What is commented out shows its default (under SSH, an example).
# Names of your own begin with x_ or ansible_; any other unknown name is refused.
---
# --- SSH ---

# Who logs in; has sudo, unless it is root.
ansible_user: admin

# Private key to log in with, and no other; left out, the SSH agent's and ~/.ssh's.
ansible_ssh_private_key_file: ~/.ssh/id_ed25519

# Options of ssh. None of them accepts a machine whose host key is not known.
# ansible_ssh_common_args: '-o ProxyJump=admin@bastion.example.org -o UserKnownHostsFile={{ inventory_dir }}/known_hosts'

# --- The cluster ---

# Name of the cluster; also the etcd cluster token.
cluster_name: example

# HOST or HOST:PORT every client uses. With load balancers, HOST is the VIP they share.
cluster_endpoint: 192.0.2.100

# How the control plane runs: as services that cpkit installed, or as kubeadm or kubespray runs it,
# which `cpkit adopt` has found. One of cpkit, kubeadm, kubespray.
# cluster_layout: cpkit

# Kubernetes version, as 1.36.3.
cluster_kubernetes_version: 1.36.8

# Minor that Kubernetes behaves like until an upgrade is finalized; none if empty.
# For example: '1.35'
# cluster_emulated_version: ''

# etcd version. With auto, the one that comes with the patch of Kubernetes; if empty, the one that
# came with its minor.
cluster_etcd_version: auto

# Members of an etcd that is not part of an adopted control plane, with the URLs that they advertise
# to clients. One that is on a node has that node's name.
# For example: {etcd1: https://192.0.2.41:2379}
# cluster_external_etcd: {}

# Addresses of Services.
# cluster_service_cidr: 10.96.0.0/12

# Addresses of Pods.
# cluster_pod_cidr: 10.244.0.0/16

# What connects Pods of different nodes: flannel, or none to install another one yourself. One of
# flannel, none.
# cluster_pod_network: flannel

# Largest packet between Pods; VXLAN needs 50 bytes less than the machines' network takes. 576 to
# 65535.
# cluster_pod_mtu: 1450

# Whether NetworkPolicies are enforced, where the Pod network is flannel.
cluster_network_policy: true

# Whether metrics-server runs, for kubectl top and autoscaling.
cluster_metrics_server: true

# Whether Nodes pass on the metrics of their services to a Prometheus that may read them.
cluster_metrics_relay: true

# Multiplies how long cpkit waits for services and nodes. Raise it for slow hosts. 1 to 100.
# cluster_timeout_scale: 1

# DNS domain of the cluster.
# cluster_dns_domain: cluster.local

# More names and addresses in the API server's certificate.
# For example: [k8s.example.org, 203.0.113.7]
# cluster_extra_sans: []

# Feature gates of all Kubernetes components.
# For example: {SomeFeature: true}
# cluster_feature_gates: {}

# --- Binaries ---

# Where binaries come from, auto or the mirror (directory, tar or URL) to use instead.
# For example: https://mirror.example.org/kubernetes
# For example: /srv/cpkit-bundle
# artifacts_source: auto

# --- Keys and certificates ---

# Kind of every private key. One of ecdsa-p256, rsa-2048, rsa-3072, rsa-4096.
# pki_key_type: ecdsa-p256

# Lifetime of the three CAs, in days. 1 to 36500.
# pki_ca_days: 3650

# Lifetime of the certificates that the CAs issue, in days. 1 to 3650.
# pki_leaf_days: 365

# --- etcd ---

# etcd's data directory.
# etcd_data_dir: /var/lib/etcd

# Size at which etcd refuses writes. 16777216 to 17179869184.
# etcd_quota_backend_bytes: 8589934592

# History etcd keeps (the API server compacts every 5 minutes by itself).
# etcd_auto_compaction_retention: 8h

# Raft heartbeat. 10 to 10000.
# etcd_heartbeat_interval_ms: 100

# Raft election timeout; at least 5 heartbeats. 50 to 50000.
# etcd_election_timeout_ms: 1000

# More flags of etcd.
# For example: {snapshot-count: '20000'}
# etcd_extra_args: {}

# --- kube-apiserver ---

# More flags of kube-apiserver.
# For example: {audit-log-maxage: '90', v: '3'}
# kube_apiserver_extra_args: {}

# Audit policy (YAML text) to use instead of cpkit's own.
# kube_apiserver_audit_policy: ''

# OIDC issuers whose tokens log people in, each as under `jwt` in Kubernetes'
# AuthenticationConfiguration.
# For example: [{claimMappings: {username: {claim: email, prefix: 'oidc:'}}, issuer: {audiences: [k8s], url: https://login.example.org}}]
# kube_apiserver_authentication: []

# More issuers whose tokens of service accounts are accepted.
# For example: [https://kubernetes.default.svc]
# kube_apiserver_earlier_issuers: []

# More public keys, as PEM text, whose tokens of service accounts are accepted.
# For example: ["{{ lookup('file', inventory_dir ~ '/earlier-sa.pub') }}"]
# kube_apiserver_earlier_keys: []

# --- kube-controller-manager ---

# More flags of kube-controller-manager.
# For example: {node-monitor-period: 2s}
# kube_controller_manager_extra_args: {}

# --- kube-scheduler ---

# More flags of kube-scheduler.
# For example: {v: '3'}
# kube_scheduler_extra_args: {}

# --- containerd ---

# Whose containerd, runc and CNI plugins run: cpkit's, or those of the machine's system. One of
# cpkit, system.
# containerd_provider: cpkit

# Images that every node has without a registry; they come as the binaries do.
# For example: [registry.example.org/app:1.2]
# containerd_images: []

# Mirrors that images are pulled from, by registry; the registry itself if one does not answer.
# For example: {docker.io: https://mirror.example.org}
# containerd_registry_mirrors: {}

# CAs of registries and mirrors, as PEM text, by host.
# For example: {registry.example.org: "{{ lookup('file', inventory_dir ~ '/registry-ca.crt') }}"}
# containerd_registry_cas: {}

# Logins of registries and mirrors, by host. Encrypt the passwords with ansible-vault.
# For example: {registry.example.org: {password: '{{ x_vaulted_password }}', username: nodes}}
# containerd_registry_logins: {}

# Proxy through which images are pulled; the one that systemd has for all services if empty.
# For example: http://proxy.example.org:3128
# containerd_http_proxy: ''

# Names, addresses and networks of registries that are reached without a proxy.
# For example: [registry.example.org, .intra.example.org]
# containerd_no_proxy: []

# --- Kubelets ---

# More settings of the kubelet, as in KubeletConfiguration.
# For example: {maxPods: 200, systemReserved: {memory: 500Mi}}
# kubelet_config: {}

# --- kube-proxy ---

# More settings of kube-proxy, as in KubeProxyConfiguration.
# For example: {metricsBindAddress: 0.0.0.0:10249}
# kube_proxy_config: {}

# --- Clusters of kubeadm's ---

# More options of `kubeadm upgrade`, where kubeadm runs the control plane.
# For example: [--patches=/etc/kubernetes/patches]
# kubeadm_upgrade_args: []

# --- Load balancers ---

# Interface that carries the VIP; the one of the node's own address if empty.
# load_balancer_interface: ''

# Prefix length of the VIP. 8 to 32.
# load_balancer_vip_prefix: 32

# VRRP virtual router ID. 1 to 255.
# load_balancer_virtual_router_id: 51

# How HAProxy chooses an API server. One of roundrobin, leastconn, source.
# load_balancer_algorithm: roundrobin

# Seconds without a byte after which HAProxy ends a connection. 60 to 604800.
# load_balancer_idle_timeout_seconds: 14400

# Connections HAProxy takes at a time; 0 for what its limits allow. 0 to 1000000.
# load_balancer_max_connections: 0

# --- Backups ---

# Where backups are kept: an absolute path where cpkit runs, or the URL of a store.
# For example: /srv/backups
# For example: sftp://backup@nas.example.org/srv/backups
# For example: 's3://backups/prod?endpoint=https://s3.example.org&region=eu-1'
# backup_store: ''

# Public keys to encrypt backups to (cpkit backup key makes one); any private key is enough.
# For example: [age1c5pxfq5evhgrn70sejxxvskwk52wvwtgdw923sfrvazqeallma3qx7y0p5]
# backup_recipients: []

# Public keys whose backups are trusted: the cluster's own, which cpkit writes here.
# For example: [ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINXCut/65H5VtZellcCcmyxgWQlfJuMvEiztLyO87SuS]
# backup_signers: []

# How many of the newest backups pruning keeps. 0 to 10000.
# backup_keep_last: 0

# Of how many days pruning keeps the newest backup. 0 to 10000.
# backup_keep_daily: 0

# Of how many weeks pruning keeps the newest backup. 0 to 10000.
# backup_keep_weekly: 0

# Of how many months pruning keeps the newest backup. 0 to 10000.
# backup_keep_monthly: 0
