---
- name: Install and start the network monitor
  cpkit_files:
    files:
      - {path: /etc/cpkit/keep_network.py, content: "{{ lookup('file', 'keep_network.py') }}", mode: "0644"}
      - path: /etc/systemd/system/cpkit-network.service
        content: "{{ lookup('file', 'cpkit-network.service') }}"
        mode: "0644"
    unit: cpkit-network.service
    start: "{{ cluster__start }}"
    on_change: restart # no traffic depends on it
  register: kube_proxy__monitor

- name: Install and start kube-proxy
  cpkit_files:
    files:
      - {path: /opt/cpkit/kube-proxy/current, link: "{{ cluster__kubelet }}"}
      - {path: /etc/kubernetes/kube-proxy.yaml, content: "{{ kube_proxy__config | to_nice_yaml }}", mode: "0600"}
      - path: /etc/systemd/system/kube-proxy.service
        content: "{{ lookup('template', 'kube-proxy.service.j2') }}"
        mode: "0600"
    unit: kube-proxy.service
    start: "{{ cluster__start }}"
    on_change: "{{ cluster__on_change }}"
    ready_url: http://127.0.0.1:10256/livez
    timeout: "{{ 60 + 5 * ansible_play_hosts_all | length }}" # hosts that start together share the API servers
    keep: "{{ cluster__keep }}"
  register: kube_proxy__unit
