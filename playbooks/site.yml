---
# Bootstrap a cluster. This playbook is idempotent, resumes an interrupted run, and never restarts a running service.
- name: Prepare the hosts
  ansible.builtin.import_playbook: steps/prepare.yml

- name: Start the load balancers
  hosts: load_balancer
  become: true
  any_errors_fatal: true
  roles:
    - load_balancer

# etcd starts on all nodes before any node gets an API server. A node without etcd data is therefore new if it has no API
# server, and has lost its data if it has one.
- name: Start the control plane
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - etcd
    - kube_apiserver
    - kube_controller_manager
    - kube_scheduler
  tasks:
    - name: Check that the API is reachable through the endpoint
      ansible.builtin.import_role:
        name: kube_apiserver
        tasks_from: endpoint

    - name: Bind the administrators to cluster-admin
      ansible.builtin.import_role:
        name: kube_apiserver
        tasks_from: binding

    - name: Install cluster DNS and node RBAC
      ansible.builtin.import_role:
        name: cluster_addons
      when: not cluster__without_kubelet

- name: Start the kubelets and node components
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  pre_tasks:
    - name: Skip control-plane nodes that have no kubelet
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet
  roles:
    - node_components

- name: Label the control-plane nodes
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tasks:
    - name: Skip control-plane nodes that have no kubelet
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet

    - name: Label the control-plane nodes
      ansible.builtin.import_role:
        name: cluster_addons
        tasks_from: nodes

- name: Release the cluster lock
  ansible.builtin.import_playbook: unlock.yml
