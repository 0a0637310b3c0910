---
# admin.conf has no permissions until these bindings exist, so kubectl uses super-admin credentials that are valid for one
# day. It reads them from standard input, so the key never appears in a file or an argument.
- name: Create the ClusterRoleBindings for administrators and API servers
  ansible.builtin.command:
    argv: >-
      {{ ['env', 'NO_PROXY=*', '/opt/cpkit/kubectl/current/kubectl', '--kubeconfig=/dev/stdin', '--request-timeout=5s',
          'create', 'clusterrolebinding', '--dry-run=' ~ ('server' if ansible_check_mode else 'none')] + item }}
    stdin: "{{ lookup('cpkit', 'super_admin', authorities=pki__authorities.files, node=cluster__certificate_node) }}"
  loop: "{{ lookup('cpkit', 'bindings') }}"
  register: kube_apiserver__binding
  # Also end the loop on the last attempt. Otherwise this task would fail, and no_log would hide the reason.
  until: >-
    kube_apiserver__binding.rc == 0 or 'already exists' in kube_apiserver__binding.stderr or ansible_check_mode
    or kube_apiserver__binding.attempts > 20 * cluster_timeout_scale
  retries: "{{ 20 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  no_log: true
  changed_when: kube_apiserver__binding.rc == 0
  failed_when: false
  check_mode: false
  when: not ansible_check_mode or host_facts.started

- name: Check that the ClusterRoleBindings exist
  ansible.builtin.assert:
    that: item.rc == 0 or 'already exists' in item.stderr
    fail_msg: "{{ item.stderr or item.msg }}"
    quiet: true
  loop: "{{ kube_apiserver__binding.results }}"
  loop_control:
    label: "{{ item.item | first }}"
  run_once: true
  when: not ansible_check_mode # without an API there is nothing to compare
