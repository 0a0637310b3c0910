---
- name: Install the new programs
  ansible.builtin.include_tasks: main.yml

- name: Have kubeadm write the kubelet's configuration
  ansible.builtin.command:
    argv: "{{ ['kubeadm', 'upgrade', 'node'] + kubeadm_upgrade_args }}"
  changed_when: true
  when: inventory_hostname not in groups['control_plane'] # there it has, with the control plane

- name: Restart the kubelet
  ansible.builtin.systemd_service:
    name: kubelet
    state: restarted
    daemon_reload: true

# A kubelet of another minor replaces them some seconds after its start. Until then the old ones pass every check, and the API
# has their state: only the kubelet knows.
- name: Wait until the kubelet's static Pods are ready
  ansible.builtin.command:
    argv:
      - kubectl
      - --kubeconfig=/etc/kubernetes/admin.conf
      - --request-timeout=10s
      - get
      - --raw=/api/v1/nodes/{{ inventory_hostname }}/proxy/pods
  environment: {NO_PROXY: "*"}
  register: kubeadm__pods
  until: kubeadm__pods_ready or kubeadm__pods.attempts > 100 # otherwise this task would fail, and no_log hide why
  retries: "{{ 100 * cluster_timeout_scale }}"
  delay: 2
  no_log: true # the environment of a Pod may have passwords
  changed_when: false
  failed_when: false
  when: inventory_hostname in groups['control_plane']

- name: Stop if they are not
  ansible.builtin.assert:
    that: kubeadm__pods_ready
    fail_msg: "the control plane is not ready with the new kubelet: {{ kubeadm__pods.stderr or 'see journalctl -u kubelet' }}"
    quiet: true
  when: kubeadm__pods is not skipped
