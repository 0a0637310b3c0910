---
- name: Install the new kubeadm
  ansible.builtin.include_tasks: main.yml

# An interrupted run may already have reached this point, and the second node continues from there.
- name: Read the target version of the cluster upgrade
  ansible.builtin.command:
    argv:
      - kubectl
      - --kubeconfig=/etc/kubernetes/admin.conf
      - --namespace=kube-system
      - get
      - configmap
      - kubeadm-config
      - --output=jsonpath={.data.ClusterConfiguration}
  register: kubeadm__configuration
  changed_when: false

- name: Upgrade the node's control plane with kubeadm
  ansible.builtin.command:
    argv: >-
      {{ ['kubeadm', 'upgrade'] + (['node'] if kubeadm__begun else ['apply', 'v' ~ cluster__kubernetes, '--yes'])
         + kubeadm_upgrade_args }}
  vars:
    kubeadm__begun: "{{ kubeadm__configuration.stdout is search('kubernetesVersion: v' ~ cluster__kubernetes ~ '$', multiline=true) }}"
  register: kubeadm__upgraded
  changed_when: true
  failed_when: false

- name: Check that kubeadm succeeded
  ansible.builtin.assert:
    that: kubeadm__upgraded.rc == 0
    fail_msg: "kubeadm upgrade: {{ kubeadm__upgraded.stderr | regex_findall(kubeadm__error) | join('; ') or kubeadm__upgraded.stderr }}"
    quiet: true
  vars:
    kubeadm__error: \[ERROR ([^\n]+)
