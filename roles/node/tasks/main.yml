---
# This comes first, because a registry may reject the credentials.
- name: Configure the registry credentials
  ansible.builtin.include_tasks: logins.yml
  when:
    - cluster__with_pods
    - inventory_hostname not in groups['load_balancer'] | default([])
    - containerd_registry_logins | length > 0 or cluster__logins in host_facts.registry_files | default([])

- name: Record which cluster the host belongs to
  cpkit_files:
    directories:
      - {path: /etc/cpkit, mode: "0755"}
      - {path: /var/lib/cpkit, mode: "0700"}
    files: "{{ [node__record] + ([] if inventory_hostname in groups['load_balancer'] | default([]) else node__drop_ins) }}"

- name: Create the etcd user
  ansible.builtin.user:
    name: etcd
    system: true
    home: "{{ node__etcd_user.home }}"
    create_home: false
    shell: "{{ node__etcd_user.shell }}"
  when: inventory_hostname in groups['control_plane'] and host_facts.etcd_user | default({}) != node__etcd_user
