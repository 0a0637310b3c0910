---
# With lock__inspect, host_facts includes the state of these paths and units, and later tasks skip the module calls that would
# change nothing. A task that uses any other path or unit always calls its module. Files that may have to be absent are listed
# by name.
lock__paths: [
  "{{ etcd_data_dir }}", /var/lib/cpkit, /var/log/kubernetes,
  /etc/containerd/*, /etc/containerd/certs.d/*/*, /etc/haproxy/*, /etc/keepalived/*, /etc/sysctl.d/*cpkit*,
  /etc/cpkit, /etc/cpkit/*, /etc/cpkit/pod-guard/*,
  /etc/kubernetes, /etc/kubernetes/*, /etc/kubernetes/earlier-sa.pub, /etc/kubernetes/pki/*, /etc/kubernetes/pki/etcd/*,
  /etc/systemd/system/*.service, /etc/systemd/system/*.service.d/cpkit*,
  /opt/cpkit, /opt/cpkit/.incoming, /opt/cpkit/*, /opt/cpkit/*/*, "/opt/cpkit/*/[0-9]*/*",
  /var/lib/kubelet, /var/lib/kubelet/config.yaml, /var/lib/kubelet/credential-providers.yaml,
]
lock__units: # with the ready_url that their tasks use
  containerd.service: ""
  cpkit-metrics.service: ""
  cpkit-network.service: ""
  cpkit-pod-guard.service: ""
  cpkit-policy.service: ""
  etcd.service: ""
  flannel.service: ""
  haproxy.service: http://127.0.0.1:8404/alive
  keepalived.service: ""
  kube-apiserver.service: https://127.0.0.1:6443/readyz
  kube-controller-manager.service: ""
  kube-proxy.service: http://127.0.0.1:10256/livez
  kube-scheduler.service: ""
  kubelet.service: http://127.0.0.1:10248/healthz
