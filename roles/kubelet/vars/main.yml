---
kubelet__pki: /etc/kubernetes/pki
kubelet__config: "{{ kubelet__defaults | combine(kubelet_config, recursive=true) }}"
kubelet__defaults:
  apiVersion: kubelet.config.k8s.io/v1beta1
  kind: KubeletConfiguration
  authentication:
    anonymous: {enabled: false}
    webhook: {enabled: true}
    x509: {clientCAFile: "{{ kubelet__pki }}/ca.crt"}
  authorization: {mode: Webhook}
  cgroupDriver: "{{ 'systemd' if host_facts.unified_cgroups else 'cgroupfs' }}"
  clusterDNS: ["{{ cluster__dns_address }}"]
  clusterDomain: "{{ cluster_dns_domain }}"
  containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
  featureGates: "{{ cluster_feature_gates }}"
  # Applied when the node first registers. A single-node cluster removes the taint afterward.
  registerWithTaints: >-
    {{ [{'key': 'node-role.kubernetes.io/control-plane', 'effect': 'NoSchedule'}]
       if inventory_hostname in groups['control_plane'] else [] }}
  resolvConf: "{{ host_facts.resolv_conf }}"
  tlsCertFile: "{{ kubelet__pki }}/kubelet.crt"
  tlsPrivateKeyFile: "{{ kubelet__pki }}/kubelet.key"
  tlsMinVersion: VersionTLS12
kubelet__logins: "{{ containerd_registry_logins | length > 0 }}"
# The credentials file is a complete credential provider response, so the provider is `cat`, and a password change needs no
# restart.
kubelet__providers:
  apiVersion: kubelet.config.k8s.io/v1
  kind: CredentialProviderConfig
  providers:
    - name: cat
      args: ["{{ cluster__logins }}"]
      apiVersion: credentialprovider.kubelet.k8s.io/v1
      defaultCacheDuration: 0s
      matchImages: "{{ (containerd_registry_logins | list + containerd_registry_mirrors | list) | unique }}"
