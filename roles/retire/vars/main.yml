---
retire__serving: [kube-scheduler.service, kube-controller-manager.service, kube-apiserver.service]
retire__balancing: [keepalived.service, haproxy.service]
retire__running_pods:
  - cpkit-network.service
  - kubelet.service
  - kube-proxy.service
  - flannel.service
  - cpkit-policy.service
  - cpkit-pod-guard.service
  - cpkit-metrics.service
retire__ctr: "{{ retire__containerd.files[0].path }} --namespace k8s.io"
# The distribution's containerd keeps running, because other software may use it.
retire__runtime: "{{ ['containerd.service'] if host_facts.own_runtime | default(false) else [] }}"
retire__runtime_paths:
  - /etc/containerd/config.toml
  - /etc/systemd/system/containerd.service
  - /etc/systemd/system/containerd.service.d/cpkit.conf
  - /opt/cpkit/containerd/current
# Files left by an interrupted run also contain keys, and those left by a restore would block the next restore.
retire__kept:
  - rotation
  - requests
  - previous
  - before-change
  - previous-authorities-trust
  - previous-authorities-issue
  - previous-authorities-distrust
  - previous-encryption
  - restore
  - restore.json
retire__member: "{{ inventory_hostname in groups['control_plane'] }}"
retire__balancer: "{{ inventory_hostname in groups['load_balancer'] | default([]) }}"
retire__timers: [cpkit-backup.timer, cpkit-renewal.timer, cpkit-backup.service, cpkit-renewal.service]
retire__timer_paths: >-
  {{ retire__timers | map('regex_replace', '^(.*)$', '/etc/systemd/system/\1') | list
     + ['backup', 'renewal', 'backup-inventory', 'backup-s3'] | map('regex_replace', '^(.*)$', '/etc/cpkit/\1.json') | list
     + ['/opt/cpkit/backup', '/opt/cpkit/renewal', '/var/lib/cpkit/backup', '/var/lib/cpkit/renewal']
     + ['/var/lib/prometheus/node-exporter/cpkit_backup.prom', '/var/lib/prometheus/node-exporter/cpkit_renewal.prom'] }}
retire__units: >-
  {{ (retire__timers + retire__serving + ['etcd.service'] if retire__member else retire__balancing if retire__balancer else [])
     + retire__runtime }}
# containerd watches the CNI configuration directory, and would not notice if the directory were replaced.
retire__kubelet_paths: >-
  {{ ['/var/lib/kubelet', '/var/lib/cni', '/etc/cni/net.d/*', '/etc/sysctl.d/zz-cpkit.conf',
      '/etc/systemd/system/*.service.d/cpkit-proxy.conf']
     + retire__running_pods | map('regex_replace', '^', '/etc/systemd/system/') | list
     + (retire__runtime_paths if retire__runtime else []) }}
# Move the etcd data first and the cluster marker last, so that a partly cleaned host is never mistaken for a new one.
retire__paths: >-
  {{ ([retire_etcd_data_dir, '/etc/kubernetes']
      + retire__kept | map('regex_replace', '^(.*)$', '/var/lib/cpkit/\1') | list
      + ['etcd', 'kube-apiserver', 'kube-controller-manager', 'kube-scheduler']
        | map('regex_replace', '^(.*)$', '/etc/systemd/system/\1.service') | list
      + ['/etc/systemd/system/*.service.d/cpkit-restore.conf']
      + retire__timer_paths
      + retire__kubelet_paths
      if retire__member else
      ['/etc/kubernetes'] + retire__kubelet_paths if not retire__balancer else
      ['/etc/haproxy/haproxy.cfg', '/etc/haproxy/kubernetes-ca.crt', '/etc/haproxy/reloaded.lua', '/etc/keepalived/keepalived.conf',
       '/etc/haproxy/metrics.pem', '/etc/systemd/system/keepalived.service.d/cpkit.conf']) + ['/etc/cpkit'] }}
