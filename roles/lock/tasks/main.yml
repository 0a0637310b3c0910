---
- name: Refuse a control plane that another tool manages
  ansible.builtin.assert:
    that: cluster__layout.managed or lock_kubeadm and not cluster__layout.read_only
    fail_msg: >-
      {{ cluster_layout }} manages the control plane of {{ cluster_name }}, and this playbook supports only cpkit-managed clusters.
      Use {{ cluster_layout }} instead
    quiet: true
  run_once: true
  vars: {lock__refusal: refused}

# The same call gathers host_facts for the roles that follow, because each module call takes half a second.
- name: Acquire the cluster lock and gather the host's facts
  cpkit_lock:
    state: "{{ 'taken' if inventory_hostname in groups['control_plane'] else 'read' }}"
    owner: "{{ lock_owner }}"
    cluster: "{{ cluster_name }}"
    etcd_data_dir: "{{ etcd_data_dir }}"
    paths: "{{ lock_paths }}"
    inspect_paths: "{{ lock__paths if lock__inspect | default(false) else [] }}"
    inspect_units: "{{ lock__units if lock__inspect | default(false) else {} }}"
    during_restore: "{{ lock_during_restore }}"
  register: host_facts # noqa: var-naming[no-role-prefix]
  no_log: true
  failed_when: false

- name: Check that the lock was acquired
  ansible.builtin.include_tasks: refuse.yml
  when: host_facts.files is not defined
