---
# This comes first, because a registry may reject the credentials.
- name: Test and install the registry credentials
  cpkit_logins:
    path: "{{ cluster__logins }}"
    logins: "{{ containerd_registry_logins }}"
    mirrors: "{{ containerd_registry_mirrors }}"
    cas: "{{ containerd_registry_cas }}"
  environment: "{{ node__proxy if containerd_http_proxy else {} }}"
  register: node__logins
  no_log: true
  failed_when: false
  when:
    - cluster__with_pods
    - inventory_hostname not in groups['load_balancer'] | default([])
    - containerd_registry_logins | length > 0 or cluster__logins in host_facts.registry_files | default([])

- name: Refuse credentials that the registry rejects
  ansible.builtin.fail:
    msg: "{{ node__logins.msg | default('') }}"
  vars: {lock__refusal: refused}
  when: node__logins is not skipped and node__logins.paths is not defined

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
    home: "{{ etcd_data_dir }}"
    create_home: false
    shell: /usr/sbin/nologin
  when: inventory_hostname in groups['control_plane']
