---
kube_scheduler__args:
  authentication-kubeconfig: /etc/kubernetes/scheduler.kubeconfig
  authorization-kubeconfig: /etc/kubernetes/scheduler.kubeconfig
  bind-address: 127.0.0.1
  client-ca-file: /etc/kubernetes/pki/ca.crt
  kubeconfig: /etc/kubernetes/scheduler.kubeconfig
  leader-elect: "true"
  profiling: "false"
  requestheader-client-ca-file: /etc/kubernetes/pki/front-proxy-ca.crt
  tls-cert-file: /etc/kubernetes/pki/scheduler.crt
  tls-min-version: VersionTLS12
  tls-private-key-file: /etc/kubernetes/pki/scheduler.key
