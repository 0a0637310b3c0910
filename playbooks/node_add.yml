---
# Add control-plane nodes (node_joining) to a running cluster. cpkit node add runs this one tag at a time: before each start
# of etcd it adds the member as a learner, and promotes it once it has caught up. node_present are the nodes that answer,
# node_emptied those that join with data of a removed member.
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
    - name: Move etcd's data aside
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
    - name: Let API servers use the kubelets, which those of earlier releases did as administrators
      ansible.builtin.import_role:
        name: kube_apiserver
        tasks_from: binding

- name: Start etcd on a node that was added as a member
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

# The kubelet first: an API server that reaches no Pods yet marks aggregated APIs as unavailable, for all API servers.
- name: Start the kubelet, the API server and the controllers
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: control_plane
  vars:
    cluster__on_change: restart # the kubelet of a node that is replaced on its own machine still runs
  roles:
    - lock
    - role: containerd
      when: not cluster__without_kubelet
    - role: network_policy
      when: not cluster__without_kubelet
    - role: kubelet
      when: not cluster__without_kubelet
    - role: kube_proxy
      when: not cluster__without_kubelet
    - role: pod_network
      when: not cluster__without_kubelet
    - role: metrics_relay
      when: not cluster__without_kubelet
    - kube_apiserver
    - kube_controller_manager
    - kube_scheduler
  tasks:
    - name: Adjust the number of DNS servers to that of the nodes
      ansible.builtin.import_role:
        name: cluster_addons
      when: not cluster__without_kubelet

    - name: Label the control plane's Nodes
      ansible.builtin.import_role:
        name: cluster_addons
        tasks_from: nodes
      when: not cluster__without_kubelet

- name: Send requests to the new API servers
  ansible.builtin.import_playbook: steps/load_balancers.yml
  tags: load_balancers
