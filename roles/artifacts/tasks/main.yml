---
- name: Install the binaries
  cpkit_binaries:
    kubernetes: "{{ cluster__kubernetes }}"
    etcd: "{{ cluster__etcd }}"
    runtime: "{{ cluster__own_runtime and cluster__with_pods }}"
    metrics: "{{ cluster_metrics_server and cluster__with_pods }}"
    network: "{{ cluster__network.products }}"
    images: "{{ containerd_images if cluster__with_pods else [] }}"
    select: "{{ artifacts__select }}"
