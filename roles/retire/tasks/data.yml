---
- name: Stop the API server and etcd, and move the etcd data aside
  cpkit_retire:
    units: "{{ retire__serving + ['etcd.service'] }}"
    paths: ["{{ retire_etcd_data_dir }}"]
