---
# Later tasks and the kubelets use the endpoint. An external load balancer may take a while to detect the API servers. Once
# it responds to the Ansible controller, it should also respond to this node.
- name: Check that the API is reachable through the endpoint
  ansible.builtin.uri:
    url: "{{ kube_apiserver__endpoint }}"
    ca_path: "{{ kube_apiserver__pki }}/ca.crt"
    use_proxy: false
    timeout: "{{ kube_apiserver__patience }}"
  register: kube_apiserver__reached
  until: >-
    kube_apiserver__reached.status == 200
    or kube_apiserver__reached.attempts > 3
       and query('ansible.builtin.url', kube_apiserver__endpoint, validate_certs=false, use_proxy=false,
                 timeout=kube_apiserver__patience, errors='ignore') | length > 0
  retries: "{{ 20 * cluster_timeout_scale }}"
  delay: 1
  run_once: true
  failed_when: false
  when: groups['load_balancer'] | default([]) | length == 0 and not ansible_check_mode

- name: Check that this node can reach the endpoint
  ansible.builtin.assert:
    that: kube_apiserver__reached.status == 200
    fail_msg: >-
      {{ kube_apiserver__endpoint }} is unreachable from this node, although its API server is ready:
      {{ kube_apiserver__reached.msg | regex_replace('^Status code was .*?: ', '') }}.
      Your load balancer must forward to port 6443 of the control-plane nodes, and must support hairpin traffic. If other clients
      can connect, disable client IP preservation (as AWS calls it), or map the endpoint's name to the node's own address in
      /etc/hosts on each control-plane node.
    quiet: true
  run_once: true
  when: kube_apiserver__reached is not skipped
