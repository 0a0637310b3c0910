---
# Remove control-plane nodes (cluster__leaving) from a cluster, without deleting their data. `cpkit node remove` runs this
# playbook one tag at a time, and removes the etcd members before it runs the etcd tag.
- name: Remove the nodes from the load balancers
  ansible.builtin.import_playbook: steps/load_balancers.yml
  tags: load_balancers

- name: Stop the API server and the controllers
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: control_plane
  roles:
    - lock
  tasks:
    - name: Stop the kubelet and all Pods
      ansible.builtin.import_role:
        name: retire
        tasks_from: pods

    - name: Stop the controllers and the API server
      ansible.builtin.import_role:
        name: retire
        tasks_from: serving

- name: Stop etcd and move the node's files aside
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: etcd
  roles:
    - lock
    - retire

- name: Scale CoreDNS to the number of nodes
  hosts: control_plane
  become: true
  any_errors_fatal: true
  tags: addons
  roles:
    - lock
    - cluster_addons
