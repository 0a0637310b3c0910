---
- name: Install what is missing
  ansible.builtin.include_role:
    name: node
    tasks_from: packages
  vars:
    node_packages: "{{ containerd__missing }}"
  when: containerd__missing | length > 0

- name: Install and start containerd
  cpkit_files:
    directories: "{{ [{'path': '/etc/containerd/conf.d', 'mode': '0755'}] if cluster__own_runtime else [] }}"
    files: "{{ containerd__files }}"
    unit: containerd.service
    # Containers keep running. Before the first kubelet, what runs is the system's, and has none of the cluster.
    on_change: "{{ cluster__on_change if lock__node.runs_pods else 'restart' }}"
    keep: "{{ cluster__keep }}"
