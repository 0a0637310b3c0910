---
# cpkit upgrade rolling drains the nodes first.
- name: Update the kubelets and what they need, so many nodes at a time
  hosts: control_plane:worker
  become: true
  serial: "{{ kubelets_at_once | default(1) }}"
  any_errors_fatal: true
  roles:
    - role: lock
    - role: artifacts # selects the matching kubectl; control-plane nodes got it with their controllers
      when: inventory_hostname not in groups['control_plane']
  tasks:
    - name: Leave a control plane without kubelets as it is
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet

    - name: Update the kubelet and what it needs
      ansible.builtin.import_role:
        name: rollout
      vars:
        rollout_roles: [containerd, kubelet, kube_proxy, pod_network]
        rollout_what: the kubelet or what it needs
        rollout_restart: [containerd, kubelet, kube-proxy]
        rollout_pods: true
