---
- name: Lock the cluster and prepare the hosts
  ansible.builtin.import_playbook: ../../../playbooks/steps/prepare.yml

- name: Release the cluster lock
  ansible.builtin.import_playbook: ../../../playbooks/unlock.yml
