---
# Upgrade the control plane to the versions in the inventory, one node at a time. Unlike `cpkit upgrade rolling`, this
# playbook does not take a backup, drain nodes, leave the etcd leader for last, or check version skew.
- name: Resume interrupted changes
  ansible.builtin.import_playbook: steps/resume.yml

- name: Install the binaries
  ansible.builtin.import_playbook: steps/binaries.yml

- name: Upgrade etcd and kube-apiserver
  ansible.builtin.import_playbook: steps/etcd_and_kube_apiserver.yml

- name: Upgrade the controllers
  ansible.builtin.import_playbook: steps/controllers.yml

- name: Upgrade the kubelets
  ansible.builtin.import_playbook: steps/kubelets.yml

- name: Release the cluster lock
  ansible.builtin.import_playbook: unlock.yml
