---
- name: Verify the node components
  hosts: control_plane:worker
  become: true
  any_errors_fatal: true
  tasks:
    - name: Read the state of the services
      ansible.builtin.command: systemctl is-active containerd kubelet kube-proxy flannel
      register: services
      changed_when: false
      failed_when: services.stdout_lines != ['active'] * 4

    - name: Read which services ignore the host's proxy
      ansible.builtin.command: systemctl show --value --property UnsetEnvironment kubelet kube-proxy flannel
      register: direct
      changed_when: false
      failed_when: direct.stdout_lines | select('match', 'HTTP_PROXY HTTPS_PROXY') | length != 3

    - name: List private keys that other users can read
      ansible.builtin.command: grep --recursive --files-with-matches 'PRIVATE KEY\|client-key-data' /etc/kubernetes /var/lib/kubelet
      register: keys
      changed_when: false

    - name: Read the modes of these files
      ansible.builtin.command: stat --format '%a %n' {{ keys.stdout_lines | join(' ') }}
      register: modes
      changed_when: false
      failed_when: modes.stdout_lines | reject('match', '600 ') | length > 0

    - name: Query the API server through its Service
      ansible.builtin.uri:
        url: https://{{ cluster_service_cidr | default('10.96.0.0/12') | regex_replace('0/\d+$', '1') }}/livez
        ca_path: /etc/kubernetes/pki/ca.crt

- name: Verify the Node objects
  hosts: control_plane
  become: true
  tasks:
    - name: Check that both nodes are ready
      ansible.builtin.command: >-
        /opt/cpkit/kubectl/current/kubectl --kubeconfig /etc/kubernetes/admin.conf
        wait node {{ groups.control_plane[0] }} {{ groups.worker[0] }} --for=condition=Ready --timeout=60s
      changed_when: false

    - name: Check that cluster DNS is running
      ansible.builtin.command: >-
        /opt/cpkit/kubectl/current/kubectl --kubeconfig /etc/kubernetes/admin.conf
        --namespace kube-system rollout status deployment/coredns --timeout=60s
      changed_when: false
