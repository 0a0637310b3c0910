---
# etcd may start without data only on a new or joining node. On any other node, missing data means a wrong directory or an
# unmounted disk.
- name: Install and start etcd
  cpkit_files:
    directories:
      - {path: "{{ etcd_data_dir }}", mode: "0700", owner: etcd}
    files: "{{ etcd__files + (etcd__first_start_files if etcd__starts_empty else []) }}"
    unit: etcd.service
    start: "{{ cluster__start }}"
    on_change: "{{ cluster__on_change }}"
    keep: "{{ cluster__keep }}"
