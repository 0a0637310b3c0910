---
- name: Test and install the registry credentials
  cpkit_logins:
    path: "{{ cluster__logins }}"
    logins: "{{ containerd_registry_logins }}"
    mirrors: "{{ containerd_registry_mirrors }}"
    cas: "{{ containerd_registry_cas }}"
  environment: "{{ node__proxy if containerd_http_proxy else {} }}"
  register: node__logins
  no_log: true
  failed_when: false

- name: Refuse credentials that the registry rejects
  ansible.builtin.fail:
    msg: "{{ node__logins.msg | default('') }}"
  vars: {lock__refusal: refused}
  when: node__logins.paths is not defined
