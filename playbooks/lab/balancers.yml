---
# Set up a lab's load balancers in front of a kubeadm control plane. Pass its CA as load_balancer__authority.
- name: Start the load balancers
  hosts: load_balancer
  become: true
  vars_files: [../group_vars/all.yml]
  roles:
    - lock
    - node
    - load_balancer
