---
kube_controller_manager__pki: /etc/kubernetes/pki
kube_controller_manager__args:
  allocate-node-cidrs: "true"
  authentication-kubeconfig: /etc/kubernetes/controller-manager.kubeconfig
  authorization-kubeconfig: /etc/kubernetes/controller-manager.kubeconfig
  bind-address: 127.0.0.1
  client-ca-file: "{{ kube_controller_manager__pki }}/ca.crt"
  cluster-cidr: "{{ cluster_pod_cidr }}"
  cluster-name: kubernetes
  cluster-signing-cert-file: "{{ kube_controller_manager__pki }}/ca-signing.pem"
  cluster-signing-key-file: "{{ kube_controller_manager__pki }}/ca.key"
  controllers: "*,bootstrapsigner,tokencleaner"
  kubeconfig: /etc/kubernetes/controller-manager.kubeconfig
  leader-elect: "true"
  profiling: "false"
  requestheader-client-ca-file: "{{ kube_controller_manager__pki }}/front-proxy-ca.crt"
  root-ca-file: "{{ kube_controller_manager__pki }}/ca.crt"
  service-account-private-key-file: "{{ kube_controller_manager__pki }}/sa.key"
  service-cluster-ip-range: "{{ cluster_service_cidr }}"
  terminated-pod-gc-threshold: "1000"
  tls-cert-file: "{{ kube_controller_manager__pki }}/controller-manager.crt"
  tls-min-version: VersionTLS12
  tls-private-key-file: "{{ kube_controller_manager__pki }}/controller-manager.key"
  use-service-account-credentials: "true"
