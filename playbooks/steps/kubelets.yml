---
# `cpkit upgrade rolling` drains the nodes first.
- name: Update the kubelets and node components in batches
  hosts: control_plane:worker
  become: true
  serial: "{{ kubelets_at_once | default(1) }}"
  any_errors_fatal: true
  roles:
    - role: lock
    - role: artifacts # selects the matching kubectl; control-plane nodes got it with their controllers
      when: inventory_hostname not in groups['control_plane']
  tasks:
    - name: Skip control-plane nodes that have no kubelet
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet

    - name: Update the kubelet and node components
      ansible.builtin.import_role:
        name: rollout
      vars:
        rollout_roles: [containerd, kubelet, kube_proxy, pod_network]
        rollout_what: the kubelet or what it needs
        rollout_restart: [containerd, kubelet, kube-proxy]
        rollout_pods: true
