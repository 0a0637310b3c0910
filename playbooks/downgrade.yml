---
# Downgrade the control plane to the versions in the inventory, in the reverse order of an upgrade. Unlike
# `cpkit upgrade rollback`, this playbook does not check whether a downgrade is possible. Before you downgrade etcd to an
# older minor version, run `etcdctl downgrade enable`.
- name: Resume interrupted changes
  ansible.builtin.import_playbook: steps/resume.yml

- name: Install the binaries
  ansible.builtin.import_playbook: steps/binaries.yml

- name: Downgrade the controllers
  ansible.builtin.import_playbook: steps/controllers.yml

- name: Downgrade kube-apiserver
  ansible.builtin.import_playbook: steps/kube_apiserver.yml

- name: Downgrade etcd
  ansible.builtin.import_playbook: steps/etcd.yml

- name: Release the cluster lock
  ansible.builtin.import_playbook: unlock.yml
