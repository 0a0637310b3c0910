---
- name: Install the binaries
  cpkit_binaries:
    kubernetes: "{{ cluster__kubernetes }}"
    etcd: "{{ cluster__etcd }}"
    runtime: "{{ cluster__own_runtime }}"
    images: "{{ containerd_images | default([]) }}"
    select: "{{ artifacts__select }}"
