---
kube_apiserver__pki: /etc/kubernetes/pki
kube_apiserver__authentication: /etc/kubernetes/authentication.yaml
kube_apiserver__earlier_keys: /etc/kubernetes/earlier-sa.pub
kube_apiserver__endpoint: "https://{{ cluster__endpoint }}/readyz"
kube_apiserver__patience: 5 # seconds to wait for a response through the endpoint
kube_apiserver__args:
  advertise-address: "{{ node_address }}"
  bind-address: 0.0.0.0
  secure-port: "6443"
  allow-privileged: "true"
  admission-control-config-file: /etc/kubernetes/admission.yaml
  audit-log-maxage: "30"
  audit-log-maxbackup: "10"
  audit-log-maxsize: "100"
  audit-log-path: /var/log/kubernetes/audit.log
  audit-policy-file: /etc/kubernetes/audit-policy.yaml
  # The API server does not start with both --authentication-config and --oidc-issuer-url.
  authentication-config: "{{ [] if 'oidc-issuer-url' in kube_apiserver_extra_args else kube_apiserver__authentication }}"
  authorization-mode: Node,RBAC
  client-ca-file: "{{ kube_apiserver__pki }}/ca.crt"
  enable-admission-plugins: NodeRestriction,DenyServiceExternalIPs,EventRateLimit
  enable-bootstrap-token-auth: "true"
  encryption-provider-config: /etc/kubernetes/encryption.yaml
  encryption-provider-config-automatic-reload: "true"
  etcd-cafile: "{{ kube_apiserver__pki }}/etcd/ca.crt"
  etcd-certfile: "{{ kube_apiserver__pki }}/apiserver-etcd-client.crt"
  etcd-keyfile: "{{ kube_apiserver__pki }}/apiserver-etcd-client.key"
  # Use only the local member. Otherwise one unresponsive member would stall every API server.
  etcd-servers: https://127.0.0.1:2379
  # GOAWAY makes clients reconnect to another API server. Without a load balancer, they would reach the same one.
  goaway-chance: "{{ '0' if cluster__endpoint_host in cluster__members | map('extract', hostvars, 'node_address') else '0.001' }}"
  kubelet-certificate-authority: "{{ kube_apiserver__pki }}/ca.crt"
  kubelet-client-certificate: "{{ kube_apiserver__pki }}/apiserver-kubelet-client.crt"
  kubelet-client-key: "{{ kube_apiserver__pki }}/apiserver-kubelet-client.key"
  kubelet-preferred-address-types: InternalIP,ExternalIP,Hostname
  profiling: "false"
  proxy-client-cert-file: "{{ kube_apiserver__pki }}/front-proxy-client.crt"
  proxy-client-key-file: "{{ kube_apiserver__pki }}/front-proxy-client.key"
  request-timeout: 60s
  requestheader-allowed-names: front-proxy-client
  requestheader-client-ca-file: "{{ kube_apiserver__pki }}/front-proxy-ca.crt"
  requestheader-extra-headers-prefix: X-Remote-Extra-
  requestheader-group-headers: X-Remote-Group
  requestheader-username-headers: X-Remote-User
  service-account-extend-token-expiration: "false"
  service-account-issuer: "https://kubernetes.default.svc.{{ cluster_dns_domain }}"
  service-account-key-file: "{{ kube_apiserver__pki }}/sa.pub"
  service-account-lookup: "true"
  service-account-signing-key-file: "{{ kube_apiserver__pki }}/sa.key"
  service-cluster-ip-range: "{{ cluster_service_cidr }}"
  shutdown-delay-duration: 5s
  shutdown-send-retry-after: "true"
  shutdown-watch-termination-grace-period: 5s
  tls-cert-file: "{{ kube_apiserver__pki }}/apiserver.crt"
  tls-private-key-file: "{{ kube_apiserver__pki }}/apiserver.key"
  tls-min-version: VersionTLS12
  tls-cipher-suites: >-
    {{ ['TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256', 'TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256',
        'TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384', 'TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384',
        'TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256', 'TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256'] | join(',') }}
kube_apiserver__flags: "{{ kube_apiserver__args | combine(cluster__emulation, cluster__gates, kube_apiserver_extra_args) }}"
