---
# A kubelet registers its Node object only at startup, and flannel announces the node to its peers only at startup.
- name: Re-register nodes whose Node objects were deleted or restored
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  roles:
    - lock
  tasks:
    - name: Restart the kubelet and flannel
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: restarted
        no_block: true # flannel fails until the Node object exists, so the caller waits instead
      loop: "{{ ['kubelet'] + cluster__network.plugin_units }}"
