---
- name: Install and start the Pod guard
  cpkit_files:
    directories:
      - {path: /etc/cpkit/pod-guard, mode: "0755"}
    files:
      - path: /etc/cpkit/pod-guard/nft_table.py
        content: "{{ lookup('file', role_path ~ '/../network_policy/files/nft_table.py') }}"
        mode: "0644"
      - {path: /etc/cpkit/pod-guard/rules.nft, content: "{{ lookup('template', 'pod-guard.nft.j2') }}", mode: "0644"}
      - path: /etc/systemd/system/cpkit-pod-guard.service
        content: "{{ lookup('file', 'cpkit-pod-guard.service') }}"
        mode: "0644"
    unit: cpkit-pod-guard.service
    start: "{{ cluster__start }}"
    on_change: restart # its rules stay loaded
  register: pod_network__guard
  when: cluster__network.pod_guard

- name: Install and start flannel
  cpkit_files:
    files:
      - {path: /opt/cpkit/flannel/current, link: "{{ lookup('cpkit', 'flannel_version') }}"}
      - {path: /etc/kubernetes/flannel.json, content: "{{ pod_network__config | to_nice_json }}\n", mode: "0644"}
      - {path: /etc/kubernetes/cni.json, content: "{{ lookup('template', 'cni.json.j2') }}", mode: "0644"}
      - {path: /etc/cpkit/pod_range.py, content: "{{ lookup('file', 'pod_range.py') }}", mode: "0644"}
      - path: /etc/systemd/system/flannel.service
        content: "{{ lookup('template', 'flannel.service.j2') }}"
        mode: "0644"
    unit: flannel.service
    start: "{{ cluster__start }}"
    on_change: "{{ cluster__on_change }}"
    keep: "{{ cluster__keep }}"
  register: pod_network__flannel
  when: "'flannel' in cluster__network.units"
