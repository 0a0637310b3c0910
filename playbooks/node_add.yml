---
# Add control-plane nodes (node_joining) to a running cluster. `cpkit node add` runs this playbook one tag at a time. It
# adds each member as a learner before starting its etcd, and promotes it once it has caught up. node_present lists the
# reachable nodes, and node_emptied lists the joining nodes that still have a removed member's data.
- name: Lock the cluster and read the certificates
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: prepare
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"

- name: Move the data of removed members aside
  hosts: "{{ node_emptied | default([], true) | join(':') or 'none' }}"
  become: true
  any_errors_fatal: true
  tags: prepare
  tasks:
    - name: Move the etcd data aside
      ansible.builtin.import_role:
        name: retire
        tasks_from: data

- name: Prepare the new nodes
  hosts: "{{ node_joining | default([], true) | join(':') or 'none' }}"
  become: true
  any_errors_fatal: true
  tags: prepare
  roles:
    - role: node
    - role: artifacts
    - role: pki
      vars:
        pki__nodes: "{{ node_present }}"
        pki__joining: "{{ node_joining }}"
  tasks:
    - name: Grant the API servers access to the kubelets
      ansible.builtin.import_role:
        name: kube_apiserver
        tasks_from: binding

- name: Start etcd on the new member
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: etcd
  roles:
    - role: lock
    - role: etcd
      vars:
        etcd__initial_cluster: "{{ node_members }}"
        etcd__initial_state: existing

# Start the kubelet first. An API server that cannot reach Pods yet marks aggregated APIs as unavailable for all API
# servers.
- name: Start the kubelet, the API server, and the controllers
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: control_plane
  vars:
    cluster__on_change: restart # the kubelet is still running if the node is replaced on the same host
  roles:
    - lock
    - role: node_components
      when: not cluster__without_kubelet
    - kube_apiserver
    - kube_controller_manager
    - kube_scheduler
  tasks:
    - name: Scale CoreDNS to the number of nodes
      ansible.builtin.import_role:
        name: cluster_addons
      when: not cluster__without_kubelet

    - name: Label the control-plane nodes
      ansible.builtin.import_role:
        name: cluster_addons
        tasks_from: nodes
      when: not cluster__without_kubelet

- name: Add the new API servers to the load balancers
  ansible.builtin.import_playbook: steps/load_balancers.yml
  tags: load_balancers
