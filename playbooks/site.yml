---
# Bootstrap a cluster. A second run changes nothing, an interrupted run resumes, and a running service is never restarted.
- name: Prepare the machines
  ansible.builtin.import_playbook: steps/prepare.yml

- name: Start the load balancers
  hosts: load_balancer
  become: true
  any_errors_fatal: true
  roles:
    - load_balancer

# etcd runs on all nodes before any node gets an API server. So a node without data is new until then, and lost its data
# if it has an API server.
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
    - name: Reach the API through the endpoint
      ansible.builtin.import_role:
        name: kube_apiserver
        tasks_from: endpoint

    - name: Bind the administrators to cluster-admin
      ansible.builtin.import_role:
        name: kube_apiserver
        tasks_from: binding

    - name: Install the cluster's DNS and the rights of nodes
      ansible.builtin.import_role:
        name: cluster_addons
      when: not cluster__without_kubelet

- name: Start the kubelets and what they need
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  pre_tasks:
    - name: Leave a control plane without kubelets as it is
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet
  roles:
    - containerd
    - network_policy
    - kubelet
    - kube_proxy
    - pod_network
    - metrics_relay

- name: Label the control plane's Nodes
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tasks:
    - name: Leave a control plane without kubelets as it is
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet

    - name: Label the control plane's Nodes
      ansible.builtin.import_role:
        name: cluster_addons
        tasks_from: nodes

- name: Release the cluster's lock
  ansible.builtin.import_playbook: unlock.yml
