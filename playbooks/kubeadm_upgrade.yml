---
# Upgrade a kubeadm cluster to the version in the inventory. Unlike `cpkit upgrade rolling`, this playbook does not take a
# backup, drain nodes, or leave the etcd leader for last.
- name: Stage the new binaries
  ansible.builtin.import_playbook: steps/kubeadm_prepare.yml

- name: Upgrade the control plane
  ansible.builtin.import_playbook: steps/kubeadm_control_plane.yml

- name: Upgrade the kubelets
  ansible.builtin.import_playbook: steps/kubeadm_kubelets.yml

- name: Release the cluster lock
  ansible.builtin.import_playbook: unlock.yml
