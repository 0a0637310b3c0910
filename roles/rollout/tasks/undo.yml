---
- name: Check whether etcd was replaced
  ansible.builtin.stat:
    path: "{{ rollout_keep }}/opt/cpkit/etcd/current"
  register: rollout__etcd

# This node's own member may be the one that is down.
- name: Read the etcd cluster version from every member
  ansible.builtin.uri:
    url: "https://{{ hostvars[item].node_address | cpkit_host_port(2379) }}/version"
    ca_path: /etc/kubernetes/pki/etcd/ca.crt
    client_cert: /etc/kubernetes/pki/etcd/healthcheck-client.crt
    client_key: /etc/kubernetes/pki/etcd/healthcheck-client.key
    timeout: 5
    use_proxy: false
  loop: "{{ groups['control_plane'] }}"
  register: rollout__versions
  failed_when: false
  when: rollout__etcd.stat.exists

- name: Restore the previous files and restart their services
  cpkit_rollback:
    path: "{{ rollout_keep }}"
    state: restored
    skip: "{{ rollout__etcd_files if rollout__etcd_upgraded | bool else [] }}"
    restart: "{{ rollout__restart | reject('==', 'etcd') if rollout__etcd_upgraded | bool else rollout__restart }}"
  register: rollout__restored

- name: Restart kubeadm controllers to load the restored files
  cpkit_static_pods:
  when: cluster__layout.static_pods
