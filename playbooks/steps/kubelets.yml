---
# `cpkit upgrade rolling` drains the nodes first. With kubelets_with_controllers, control-plane nodes get their controllers in
# the same visit, so all API servers must already be updated.
- name: Update the kubelets and node components in batches
  hosts: control_plane:worker
  become: true
  serial: "{{ kubelets_at_once | default(1) }}"
  any_errors_fatal: true
  vars:
    kubelets__controllers: >-
      {{ ['kube_controller_manager', 'kube_scheduler']
         if kubelets_with_controllers | default(false) and inventory_hostname in groups['control_plane'] else [] }}
  roles:
    - role: gate
      when: kubelets__controllers | length > 0
    - role: lock
    - role: artifacts # selects the matching kubectl; control-plane nodes get it with their controllers
      when: inventory_hostname not in groups['control_plane'] or kubelets__controllers | length > 0
  tasks:
    - name: Skip control-plane nodes that have no kubelet
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet

    - name: Update the kubelet and node components
      ansible.builtin.import_role:
        name: rollout
      vars:
        rollout_roles: "{{ kubelets__controllers + ['containerd', 'kubelet', 'kube_proxy', 'pod_network'] }}"
        rollout_what: "updating {{ 'the controllers and ' if kubelets__controllers else '' }}the node components"
        rollout_restart: "{{ kubelets__controllers | map('replace', '_', '-') + ['containerd', 'kubelet', 'kube-proxy'] }}"
        rollout_pods: true
