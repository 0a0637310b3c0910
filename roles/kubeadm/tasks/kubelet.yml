---
- name: Install the new binaries
  ansible.builtin.include_tasks: main.yml

- name: Update the kubelet configuration with kubeadm
  ansible.builtin.command:
    argv: "{{ ['kubeadm', 'upgrade', 'node'] + kubeadm_upgrade_args }}"
  changed_when: true
  when: inventory_hostname not in groups['control_plane'] # on control-plane nodes, the control plane upgrade did this

- name: Restart the kubelet
  ansible.builtin.systemd_service:
    name: kubelet
    state: restarted
    daemon_reload: true

# A kubelet with a new minor version recreates the static Pods a few seconds after it starts. Until then, the old Pods pass
# every check and the API reports their status, so ask the kubelet directly.
- name: Wait until the static Pods are ready
  ansible.builtin.command:
    argv:
      - kubectl
      - --kubeconfig=/etc/kubernetes/admin.conf
      - --request-timeout=10s
      - get
      - --raw=/api/v1/nodes/{{ inventory_hostname }}/proxy/pods
  environment: {NO_PROXY: "*"}
  register: kubeadm__pods
  until: kubeadm__pods_ready or kubeadm__pods.attempts > 100 * cluster_timeout_scale # otherwise no_log would hide the reason for a failure
  retries: "{{ 100 * cluster_timeout_scale }}"
  delay: 2
  no_log: true # a Pod's environment may contain passwords
  changed_when: false
  failed_when: false
  when: inventory_hostname in groups['control_plane']

- name: Check that the static Pods are ready
  ansible.builtin.assert:
    that: kubeadm__pods_ready
    fail_msg: "the control plane did not become ready after the kubelet upgrade: {{ kubeadm__pods.stderr or 'see journalctl -u kubelet' }}"
    quiet: true
  when: kubeadm__pods is not skipped
