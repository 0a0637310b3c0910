---
# Put a lab's balancers before a control plane that kubeadm has made, whose CA is given as load_balancer__authority.
- name: Start the load balancers
  hosts: load_balancer
  become: true
  vars_files: [../group_vars/all.yml]
  roles:
    - lock
    - node
    - load_balancer
