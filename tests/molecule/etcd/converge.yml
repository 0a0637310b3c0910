---
- name: Lock the cluster and prepare the hosts
  ansible.builtin.import_playbook: ../../../playbooks/steps/prepare.yml

- name: Install and start etcd
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - etcd

- name: Release the cluster lock
  ansible.builtin.import_playbook: ../../../playbooks/unlock.yml
