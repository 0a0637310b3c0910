---
retire_etcd_data_dir: "{{ etcd_data_dir }}"
