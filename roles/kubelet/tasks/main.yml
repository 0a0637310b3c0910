---
- name: Install and start the kubelet
  cpkit_files:
    directories:
      - {path: /var/lib/kubelet, mode: "0750"}
    files:
      - {path: /opt/cpkit/kubelet/current, link: "{{ cluster__kubelet }}"}
      - {path: /var/lib/kubelet/config.yaml, content: "{{ kubelet__config | to_nice_yaml }}", mode: "0600"}
      - path: /var/lib/kubelet/credential-providers.yaml
        content: "{{ kubelet__providers | to_nice_yaml }}"
        mode: "0600"
        absent: "{{ not kubelet__logins }}"
      - {path: /etc/cpkit/wait_for_node.py, content: "{{ lookup('file', 'wait_for_node.py') }}", mode: "0644"}
      # The name sorts after files from the distribution and hardening tools, which can be reapplied at any time.
      - {path: /etc/sysctl.d/zz-cpkit.conf, content: "# Installed by cpkit. Pods need it.\nnet.ipv4.ip_forward = 1\n", mode: "0644"}
      - path: /etc/systemd/system/kubelet.service
        content: "{{ lookup('template', 'kubelet.service.j2') }}"
        mode: "0600"
    unit: kubelet.service
    start: "{{ cluster__start }}"
    on_change: "{{ cluster__on_change }}"
    ready_url: http://127.0.0.1:10248/healthz
    timeout: "{{ 60 + 5 * ansible_play_hosts_all | length }}" # hosts that start together share the API servers
    keep: "{{ cluster__keep }}"
  register: kubelet__unit
