---
- name: Install missing packages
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
    # Containers survive a restart. Until the first kubelet starts, any running containerd is the distribution's and has no
    # Pods, so it is always safe to restart.
    on_change: "{{ cluster__on_change if host_facts.runs_pods else 'restart' }}"
    keep: "{{ cluster__keep }}"
  register: containerd__unit
