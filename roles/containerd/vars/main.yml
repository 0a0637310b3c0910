---
# Required binaries, mapped to the packages that provide them.
containerd__programs: "{{ containerd__filters | combine({} if cluster__own_runtime else containerd__system_programs) }}"
containerd__filters:
  nft: nftables
  iptables: iptables # flannel does not start without it, although it writes no iptables rules
containerd__system_programs:
  containerd: containerd
  runc: runc
  ptp: containernetworking-plugins
containerd__missing: "{{ containerd__programs | difference(host_facts.programs) | map('extract', containerd__programs) | list }}"
containerd__files: "{{ containerd__settings + (containerd__own if cluster__own_runtime else []) + containerd__registries }}"
containerd__settings:
  - path: /etc/containerd/config.toml
    content: "{{ lookup('template', 'config.toml.j2' if cluster__own_runtime else 'system.toml.j2') }}"
    mode: "0644"
  - path: /etc/systemd/system/containerd.service.d/cpkit.conf
    content: "{{ lookup('template', 'containerd.service.j2') }}"
    mode: "0644"
containerd__versions: "{{ lookup('cpkit', 'runtime_versions', kubernetes=cluster__kubernetes) }}"
# This unit overrides the packaged unit, which stays installed.
containerd__own:
  - {path: /opt/cpkit/containerd/current, link: "{{ containerd__versions.containerd }}"}
  - {path: /opt/cpkit/runc/current, link: "{{ containerd__versions.runc }}"}
  - {path: /opt/cpkit/cni/current, link: "{{ containerd__versions.cni }}"}
  - {path: /etc/systemd/system/containerd.service, content: "{{ lookup('file', 'containerd.service') }}\n", mode: "0644"}
containerd__registries: "{{ lookup('template', 'registries.yml.j2') | from_yaml or [] }}"
# CoreDNS and metrics-server run on control-plane nodes.
containerd__metrics: "{{ cluster_metrics_server and inventory_hostname in groups['control_plane'] }}"
containerd__archives: >-
  {{ ['pause/' ~ lookup('cpkit', 'pause_version') ~ '/pause.tar']
     + (['coredns/' ~ lookup('cpkit', 'coredns_version') ~ '/coredns.tar'] if inventory_hostname in groups['control_plane'] else [])
     + (['metrics-server/' ~ lookup('cpkit', 'metrics_server_version') ~ '/metrics-server.tar'] if containerd__metrics else [])
     + lookup('cpkit', 'image_files', images=containerd_images) | map('regex_replace', '^', 'images/') | list }}
# CNI plugins inherit this from containerd, and some of them reach the API through its Service IP.
containerd__no_proxy: >-
  {{ ([host_facts.no_proxy] if host_facts.no_proxy else []) + containerd_no_proxy
     + [cluster_service_cidr, cluster_pod_cidr, cluster__endpoint_host, '.svc', '.' ~ cluster_dns_domain] }}
