---
node__record: {path: /etc/cpkit/cluster.json, content: "{{ lookup('template', 'cluster.json.j2') }}", mode: "0644"}
# The host may set a proxy for all services, which could not reach cluster addresses. These settings are drop-ins, because
# changing the units would restart services even in clusters without a proxy.
node__without_proxy: |
  # Installed by cpkit. The parts of a cluster reach each other directly.
  [Service]
  UnsetEnvironment=HTTP_PROXY HTTPS_PROXY http_proxy https_proxy
node__drop_ins:
  - {path: /etc/systemd/system/etcd.service.d/cpkit-proxy.conf, content: "{{ node__without_proxy }}", mode: "0644"}
  - {path: /etc/systemd/system/flannel.service.d/cpkit-proxy.conf, content: "{{ node__without_proxy }}", mode: "0644"}
  - {path: /etc/systemd/system/kube-.service.d/cpkit-proxy.conf, content: "{{ node__without_proxy }}", mode: "0644"}
  - {path: /etc/systemd/system/kubelet.service.d/cpkit-proxy.conf, content: "{{ node__without_proxy }}", mode: "0644"}
node__proxy: {https_proxy: "{{ containerd_http_proxy }}", no_proxy: "{{ containerd_no_proxy | join(',') }}"}
node__etcd_user: {home: "{{ etcd_data_dir }}", shell: /usr/sbin/nologin}
