---
# The common configuration of all scenarios. Run one from tests/: molecule --base-config molecule/base.yml test -s pki
# The hosts come from `cpkit lab`. Its inventory is used with the variables of playbooks/site.yml.
prerun: false
dependency:
  name: galaxy
  enabled: false
driver:
  name: default
ansible:
  env:
    ANSIBLE_CONFIG: ${MOLECULE_PROJECT_DIRECTORY}/../playbooks/ansible.cfg
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_EPHEMERAL_DIRECTORY}/lab
  playbooks:
    create: ../shared/create.yml
    destroy: ../shared/destroy.yml
    side_effect: ../shared/dry_run.yml
provisioner:
  name: ansible
  inventory:
    links:
      group_vars: ${MOLECULE_PROJECT_DIRECTORY}/../playbooks/group_vars
scenario:
  test_sequence:
    - destroy
    - create
    - syntax
    - side_effect ../shared/dry_run.yml
    - converge
    - idempotence
    - side_effect ../shared/check_mode.yml
    - verify
    - destroy
