---
- name: Install and start kube-apiserver
  cpkit_files:
    directories:
      - {path: /var/log/kubernetes, mode: "0700"}
    files:
      - {path: /opt/cpkit/kube-apiserver/current, link: "{{ cluster__kubernetes }}"}
      - {path: /etc/kubernetes/admission.yaml, content: "{{ lookup('template', 'admission.yaml.j2') }}", mode: "0600"}
      - {path: /etc/kubernetes/audit-policy.yaml, content: "{{ lookup('template', 'audit-policy.yaml.j2') }}", mode: "0600"}
      - {path: "{{ kube_apiserver__authentication }}", content: "{{ lookup('template', 'authentication.yaml.j2') }}", mode: "0600"}
      - path: "{{ kube_apiserver__earlier_keys }}"
        content: "{{ kube_apiserver_earlier_keys | join }}"
        mode: "0600"
        absent: "{{ not kube_apiserver_earlier_keys }}"
      - path: /etc/systemd/system/kube-apiserver.service
        content: "{{ lookup('template', 'kube-apiserver.service.j2') }}"
        mode: "0600"
    unit: kube-apiserver.service
    authentication: "{{ kube_apiserver__authentication }}"
    start: "{{ cluster__start }}"
    on_change: "{{ cluster__on_change }}"
    ready_url: https://127.0.0.1:6443/readyz
    ready_authority: /etc/kubernetes/pki/ca.crt
    timeout: 90
    keep: "{{ cluster__keep }}"
