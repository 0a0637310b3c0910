---
# Join the inventory's workers to a running cluster. `cpkit node add` runs this playbook for new workers. Workers that are
# already running are not changed.
- name: Read the CA that signs worker certificates
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"

- name: Start the kubelet on workers
  hosts: worker
  become: true
  any_errors_fatal: true
  roles:
    - role: lock
      vars:
        lock_paths: "{{ lookup('cpkit', 'pki_paths') }}"
    - role: node
    - role: artifacts
  tasks:
    - name: Install the certificates
      ansible.builtin.import_role:
        name: pki
        tasks_from: install

    - name: Start the kubelet and node components
      ansible.builtin.import_role:
        name: node_components
