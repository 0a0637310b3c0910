---
- name: Stop the kubelet, kube-proxy, and flannel
  cpkit_retire:
    units: "{{ retire__running_pods }}"

- name: Stop enforcing NetworkPolicies
  ansible.builtin.include_role:
    name: network_policy
    tasks_from: stop
  when: "'cpkit-policy' in host_facts.own_units | default([])"

- name: Find the containerd binaries
  ansible.builtin.find:
    paths: [/opt/cpkit/containerd/current/, /usr/bin, /usr/local/bin, /usr/sbin, /usr/local/sbin]
    patterns: [ctr]
    file_type: any
  register: retire__containerd

# Containers keep running without containerd, but only containerd can list and stop them.
- name: Start containerd
  ansible.builtin.systemd_service:
    name: containerd
    state: started
  when: retire__containerd.matched > 0

- name: List the containers
  ansible.builtin.command: "{{ retire__ctr }} tasks list --quiet"
  register: retire__containers
  changed_when: false
  failed_when: retire__containers.rc != 0 and not ansible_check_mode
  check_mode: false
  when: retire__containerd.matched > 0

- name: Stop the containers
  ansible.builtin.command: "{{ retire__ctr }} tasks delete --force {{ item }}"
  loop: "{{ retire__containers.stdout_lines | default([]) }}"
  register: retire__stopped
  # A container that exits on its own in the meantime is not found on the next attempt.
  until: retire__stopped.rc == 0 or 'not found' in retire__stopped.stderr
  retries: "{{ 5 * cluster_timeout_scale }}"
  delay: 1
  changed_when: retire__stopped.rc == 0
  failed_when: retire__stopped.rc != 0 and 'not found' not in retire__stopped.stderr # containers stop with their sandbox

- name: Delete the Pod guard's rules
  ansible.builtin.command:
    argv: [nft, "add table ip cpkit-pod-guard; delete table ip cpkit-pod-guard"]
  changed_when: true
  when: "'cpkit-pod-guard' in host_facts.own_units | default([])"

- name: List mount points
  ansible.builtin.command: findmnt --raw --noheadings --output TARGET
  register: retire__mounts
  changed_when: false
  check_mode: false

- name: Unmount Pod volumes
  ansible.builtin.command: umount {{ item }}
  loop: "{{ retire__mounts.stdout_lines | select('match', '/var/lib/kubelet/') | reverse }}"
  changed_when: true
