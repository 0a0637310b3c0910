---
- name: Refuse a control plane that another tool manages
  ansible.builtin.assert:
    that: cluster__layout.managed or lock_kubeadm and not cluster__layout.read_only
    fail_msg: >-
      {{ cluster_layout }} runs the control plane of {{ cluster_name }}, and this playbook works only where cpkit does.
      Use {{ cluster_layout }}
    quiet: true
  vars: {lock__refusal: refused}

# The same call reads the facts that later roles need, because each module call takes half a second.
- name: Acquire the cluster lock and read the node's files
  cpkit_lock:
    state: "{{ 'taken' if inventory_hostname in groups['control_plane'] else 'read' }}"
    owner: "{{ lock_owner }}"
    cluster: "{{ cluster_name }}"
    etcd_data_dir: "{{ etcd_data_dir }}"
    paths: "{{ lock_paths }}"
    during_restore: "{{ lock_during_restore }}"
  register: host_facts # noqa: var-naming[no-role-prefix]
  no_log: true
  failed_when: false

- name: Refuse a host that belongs to another cluster
  ansible.builtin.assert:
    that: host_facts.other_cluster is not defined
    fail_msg: "{{ host_facts.msg | default('') }}"
    quiet: true
  vars: {lock__refusal: refused}

- name: Check that the lock was acquired
  ansible.builtin.assert:
    that: host_facts.files is defined
    fail_msg: "{{ host_facts.msg | default('') }}"
    quiet: true
  vars: {lock__refusal: locked}
