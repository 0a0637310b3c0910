---
- name: Create the operator's user
  ansible.builtin.user:
    name: cpkit-operator
    system: true
    home: /var/lib/cpkit-operator
    shell: /bin/sh
    password: "*" # matches no password; a locked account could not log in with its key either

- name: Create the operator's SSH directory
  ansible.builtin.file:
    path: /var/lib/cpkit-operator/.ssh
    state: directory
    owner: cpkit-operator
    group: cpkit-operator
    mode: "0700"

# The operator uses port forwarding to reach etcd. Its key does not work from outside the cluster.
- name: Authorize the operator's SSH key from cluster addresses
  ansible.builtin.copy:
    dest: /var/lib/cpkit-operator/.ssh/authorized_keys
    content: |
      restrict,port-forwarding,from="{{ operator_user__addresses | join(',') }}" {{ operator_user_key }}
    owner: cpkit-operator
    group: cpkit-operator
    mode: "0600"
  vars:
    operator_user__addresses: "{{ [cluster_pod_cidr] + (ansible_play_hosts_all | map('extract', hostvars, 'node_address') | sort) }}"

# Ansible modules run as arbitrary programs under root, so sudo cannot be limited to specific commands.
- name: Grant the operator sudo access
  ansible.builtin.copy:
    dest: /etc/sudoers.d/cpkit-operator
    content: |
      cpkit-operator ALL=(root) NOPASSWD: ALL
    owner: root
    group: root
    mode: "0440"
    validate: /usr/sbin/visudo -cf %s
