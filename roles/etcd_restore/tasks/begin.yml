---
- name: Record the start of the restore
  cpkit_restore:
    stage: begun
    restore: "{{ etcd_restore_id }}"
    backup: "{{ etcd_restore_backup }}"
    sha256: "{{ etcd_restore_sha256 }}"
    revision: "{{ etcd_restore_revision }}"
    data_dir: "{{ etcd_restore_data_dir }}"
    member: "{{ etcd_restore__member }}"
    layout: "{{ cluster_layout }}"
    etcdutl: "/opt/cpkit/etcd/{{ 'current' if cluster__layout.managed else cluster__etcd }}/etcdutl"
    ready_url: >-
      https://{{ ('127.0.0.1' if cluster__layout.managed else node_address)
      | cpkit_host_port(kube_apiserver_extra_args['secure-port'] | default('6443', true)) }}/readyz
