---
# The kubelet, kube-proxy, and flannel load the CA only at startup. Pods keep running while they restart.
- name: Read the current CAs
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"

- name: Install the current CAs for the kubelets, one node at a time
  hosts: "{{ rolling_hosts | default(['control_plane', 'worker']) }}"
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
  tasks:
    - name: Skip control-plane nodes that have no kubelet
      ansible.builtin.meta: end_host
      when: cluster__without_kubelet

    - name: Install the CA and the kubelet's certificate
      ansible.builtin.import_role:
        name: pki
        tasks_from: install
      when: inventory_hostname not in groups['control_plane']

    - name: Restart services to load the CA
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: restarted
      loop: "{{ ['kubelet'] + cluster__network.units }}"
