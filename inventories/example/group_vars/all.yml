# yaml-language-server: $schema=../.schema/variables.json
# Variables of the cluster example. Commented-out variables show their defaults,
# except in the SSH section, where they are examples.
# Start the names of your own variables with x_ or ansible_. Other unknown names are rejected.
---
# --- SSH ---

# SSH user. Must be root or have sudo access.
ansible_user: admin

# SSH private key file. If set, no other key is tried. By default, SSH uses the agent and the keys
# in ~/.ssh.
ansible_ssh_private_key_file: ~/.ssh/id_ed25519

# Additional ssh options. No option makes cpkit accept an unknown host key.
# ansible_ssh_common_args: '-o ProxyJump=admin@bastion.example.org -o UserKnownHostsFile={{ inventory_dir }}/known_hosts'

# --- Cluster ---

# Cluster name. Also used in the etcd cluster token.
cluster_name: example

# API endpoint for all clients, as HOST or HOST:PORT. With load balancers, HOST is their virtual IP
# (VIP).
cluster_endpoint: 192.0.2.100

# Tool that manages the control plane. `cpkit adopt` sets this for kubeadm and Kubespray clusters.
# Allowed values: cpkit, kubeadm, kubespray.
# cluster_layout: cpkit

# Kubernetes version, for example 1.36.3.
cluster_kubernetes_version: 1.36.8

# Minor version that Kubernetes emulates until an upgrade is finalized. Empty disables emulation.
# Example: '1.35'
# cluster_emulated_version: ''

# etcd version. `auto` selects the version that ships with the Kubernetes patch release. Empty
# selects the version that first shipped with the Kubernetes minor version.
cluster_etcd_version: auto

# Members of an adopted cluster's external etcd, mapped to their advertised client URLs. A member
# that runs on a node uses that node's name.
# Example: {etcd1: https://192.0.2.41:2379}
# cluster_external_etcd: {}

# Service CIDR, from which Services get their cluster IPs.
# cluster_service_cidr: 10.96.0.0/12

# Pod CIDR, from which Pods get their IP addresses.
# cluster_pod_cidr: 10.244.0.0/16

# CNI plugin for Pod networking. Use `none` to install your own. Allowed values: flannel, none.
# cluster_pod_network: flannel

# MTU of the Pod network. Because of VXLAN overhead, it must be at least 50 bytes below the MTU of
# the host network. Range: 576 to 65535.
# cluster_pod_mtu: 1450

# Whether to enforce NetworkPolicies. Applies only with flannel.
cluster_network_policy: true

# Whether to run metrics-server, for `kubectl top` and autoscaling.
cluster_metrics_server: true

# Whether nodes relay the metrics of their components to an authorized Prometheus.
cluster_metrics_relay: true

# Multiplier for how long cpkit waits for services and nodes. Increase it for slow hosts. Range: 1
# to 100.
# cluster_timeout_scale: 1

# Cluster DNS domain.
# cluster_dns_domain: cluster.local

# Additional DNS names and IP addresses (SANs) for the API server certificate.
# Example: [k8s.example.org, 203.0.113.7]
# cluster_extra_sans: []

# Feature gates for all Kubernetes components.
# Example: {SomeFeature: true}
# cluster_feature_gates: {}

# --- Binaries ---

# Download source for binaries: `auto`, or the directory, tar file, or URL of a mirror or bundle.
# Example: https://mirror.example.org/kubernetes
# Example: /srv/cpkit-bundle
# artifacts_source: auto

# --- Keys and certificates ---

# Key algorithm for all private keys. Allowed values: ecdsa-p256, rsa-2048, rsa-3072, rsa-4096.
# pki_key_type: ecdsa-p256

# Validity period of the cluster, etcd, and front-proxy CAs, in days. Range: 1 to 36500.
# pki_ca_days: 3650

# Validity period of the certificates that the CAs issue, in days. Range: 1 to 3650.
# pki_leaf_days: 365

# --- etcd ---

# etcd data directory.
# etcd_data_dir: /var/lib/etcd

# etcd database quota in bytes. etcd rejects writes when the database reaches this size. Range:
# 16777216 to 17179869184.
# etcd_quota_backend_bytes: 8589934592

# How much history etcd's auto-compaction keeps. The API server also compacts every 5 minutes.
# etcd_auto_compaction_retention: 8h

# Raft heartbeat interval in milliseconds. Range: 10 to 10000.
# etcd_heartbeat_interval_ms: 100

# Raft election timeout in milliseconds. Must be at least 5 times the heartbeat interval. Range: 50
# to 50000.
# etcd_election_timeout_ms: 1000

# Additional flags for etcd.
# Example: {snapshot-count: '20000'}
# etcd_extra_args: {}

# --- kube-apiserver ---

# Additional flags for kube-apiserver.
# Example: {audit-log-maxage: '90', v: '3'}
# kube_apiserver_extra_args: {}

# Audit policy, as YAML text. Replaces cpkit's default policy.
# kube_apiserver_audit_policy: ''

# OIDC issuers for user authentication. Each entry has the format of a `jwt` item in a Kubernetes
# AuthenticationConfiguration.
# Example: [{claimMappings: {username: {claim: email, prefix: 'oidc:'}}, issuer: {audiences: [k8s], url: https://login.example.org}}]
# kube_apiserver_authentication: []

# Additional issuers whose service account tokens are accepted.
# Example: [https://kubernetes.default.svc]
# kube_apiserver_earlier_issuers: []

# Additional public keys, in PEM format, for verifying service account tokens.
# Example: ["{{ lookup('file', inventory_dir ~ '/earlier-sa.pub') }}"]
# kube_apiserver_earlier_keys: []

# --- kube-controller-manager ---

# Additional flags for kube-controller-manager.
# Example: {node-monitor-period: 2s}
# kube_controller_manager_extra_args: {}

# --- kube-scheduler ---

# Additional flags for kube-scheduler.
# Example: {v: '3'}
# kube_scheduler_extra_args: {}

# --- containerd ---

# Source of containerd, runc, and the CNI plugins: cpkit's binaries or the distribution's packages.
# Allowed values: cpkit, system.
# containerd_provider: cpkit

# Images to preload on every node, so that nodes need no registry for them. They are distributed
# like the binaries.
# Example: [registry.example.org/app:1.2]
# containerd_images: []

# Mirror URL for each registry. If a mirror is unreachable, containerd falls back to the upstream
# registry.
# Example: {docker.io: https://mirror.example.org}
# containerd_registry_mirrors: {}

# CA certificates for registries and mirrors, in PEM format, keyed by host.
# Example: {registry.example.org: "{{ lookup('file', inventory_dir ~ '/registry-ca.crt') }}"}
# containerd_registry_cas: {}

# Credentials for registries and mirrors, keyed by host. Encrypt the passwords with Ansible Vault.
# Example: {registry.example.org: {password: '{{ x_vaulted_password }}', username: nodes}}
# containerd_registry_logins: {}

# HTTP proxy for image pulls. If empty, containerd uses the proxy that systemd sets for all
# services.
# Example: http://proxy.example.org:3128
# containerd_http_proxy: ''

# Registry host names, IP addresses, and CIDRs that bypass the proxy.
# Example: [registry.example.org, .intra.example.org]
# containerd_no_proxy: []

# --- Kubelets ---

# Additional kubelet settings, as KubeletConfiguration fields.
# Example: {maxPods: 200, systemReserved: {memory: 500Mi}}
# kubelet_config: {}

# --- kube-proxy ---

# Additional kube-proxy settings, as KubeProxyConfiguration fields.
# Example: {metricsBindAddress: 0.0.0.0:10249}
# kube_proxy_config: {}

# --- kubeadm clusters ---

# Additional options for `kubeadm upgrade`. Applies only to kubeadm clusters.
# Example: [--patches=/etc/kubernetes/patches]
# kubeadm_upgrade_args: []

# --- Load balancers ---

# Network interface for the VIP. If empty, cpkit uses the interface that has the node's address.
# load_balancer_interface: ''

# Prefix length of the VIP. Range: 8 to 32.
# load_balancer_vip_prefix: 32

# VRRP virtual router ID. Range: 1 to 255.
# load_balancer_virtual_router_id: 51

# Algorithm that HAProxy uses to balance connections across API servers. Allowed values: roundrobin,
# leastconn, source.
# load_balancer_algorithm: roundrobin

# Seconds after which HAProxy closes an idle connection. Range: 60 to 604800.
# load_balancer_idle_timeout_seconds: 14400

# Maximum number of concurrent HAProxy connections. With 0, HAProxy derives it from its resource
# limits. Range: 0 to 1000000.
# load_balancer_max_connections: 0

# --- Backups ---

# Backup location: an absolute path on the machine that runs cpkit, or an SFTP or S3 URL.
# Example: /srv/backups
# Example: sftp://backup@nas.example.org/srv/backups
# Example: 's3://backups/prod?endpoint=https://s3.example.org&region=eu-1'
# backup_store: ''

# Public keys to encrypt backups to. Any one of the matching private keys can decrypt a backup.
# Generate a key pair with `cpkit backup key`.
# Example: [age1c5pxfq5evhgrn70sejxxvskwk52wvwtgdw923sfrvazqeallma3qx7y0p5]
# backup_recipients: []

# Public keys whose backup signatures are trusted. cpkit adds the cluster's own signing key here.
# Example: [ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINXCut/65H5VtZellcCcmyxgWQlfJuMvEiztLyO87SuS]
# backup_signers: []

# Number of most recent backups to keep when pruning. Range: 0 to 10000.
# backup_keep_last: 0

# Number of daily backups (the newest of each day) to keep when pruning. Range: 0 to 10000.
# backup_keep_daily: 0

# Number of weekly backups (the newest of each week) to keep when pruning. Range: 0 to 10000.
# backup_keep_weekly: 0

# Number of monthly backups (the newest of each month) to keep when pruning. Range: 0 to 10000.
# backup_keep_monthly: 0
