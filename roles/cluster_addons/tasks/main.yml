---
# A cluster that was installed without kubelets may already have a user-installed DNS.
- name: Detect the installed cluster DNS
  ansible.builtin.command:
    argv: >-
      {{ cluster_addons__kubectl + ['get', 'deployments,daemonsets', '--namespace=kube-system', '--selector=k8s-app=kube-dns',
                                    '--output=jsonpath={..configMap.name}'] }}
  register: cluster_addons__dns
  until: cluster_addons__dns.rc == 0 or ansible_check_mode # treating an error as "no DNS" would replace the user's
  retries: "{{ 30 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  changed_when: false
  failed_when: cluster_addons__dns.rc != 0 and not ansible_check_mode
  check_mode: false
  when: not ansible_check_mode or host_facts.started

- name: Compare the add-on objects with the configuration
  ansible.builtin.command:
    argv: "{{ cluster_addons__kubectl + ['diff', '--filename=-'] }}"
    stdin: "{{ lookup('template', 'addons.yaml.j2') }}"
  register: cluster_addons__diff
  until: cluster_addons__diff.rc <= 1 or ansible_check_mode # a new API server creates its namespaces first
  retries: "{{ 30 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  changed_when: cluster_addons__diff.rc == 1
  failed_when: cluster_addons__diff.rc > 1 and not ansible_check_mode # without an API there is nothing to compare
  check_mode: false
  when: not ansible_check_mode or host_facts.started

- name: Apply the add-on objects
  ansible.builtin.command:
    argv: "{{ cluster_addons__kubectl + ['apply', '--filename=-'] }}"
    stdin: "{{ lookup('template', 'addons.yaml.j2') }}"
  register: cluster_addons__written
  until: cluster_addons__written is success
  retries: "{{ 30 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  changed_when: false # the comparison already reported the change
  when: cluster_addons__diff.rc | default(0) == 1

- name: Delete disabled add-ons
  ansible.builtin.command:
    argv: >-
      {{ cluster_addons__kubectl + ['delete', cluster_addons__kinds, '--namespace=kube-system', '--output=name', '--wait=false',
                                    '--selector=cpkit/addon in (' ~ cluster_addons__off | join(',') ~ ')',
                                    '--dry-run=' ~ ('client' if ansible_check_mode else 'none')] }}
  register: cluster_addons__deleted
  until: cluster_addons__deleted.rc == 0 or ansible_check_mode
  retries: "{{ 30 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  changed_when: "'/' in cluster_addons__deleted.stdout"
  failed_when: cluster_addons__deleted.rc != 0 and not ansible_check_mode
  check_mode: false
  when: cluster_addons__off | length > 0 and host_facts.started
