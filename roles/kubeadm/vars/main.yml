---
# The binaries to upgrade.
kubeadm__programs: [kubeadm]
kubeadm__form: >-
  {{ 'deb' if kubeadm__package.results[0].stdout == 'installed' else 'rpm' if kubeadm__package.results[1].rc == 0 else 'files' }}
# The repository's `exclude` line pins these packages and stays in place. To bypass it, dnf 4 needs `all` and dnf 5 needs
# `*`.
kubeadm__dnf: [dnf, install, --assumeyes, "--setopt=disable_excludes=all,*"]
kubeadm__rpms: "{{ kubeadm__programs | product(['-' ~ cluster__kubernetes]) | map('join') }}"
kubeadm__packages: "{{ kubeadm__programs | product(['=' ~ cluster__kubernetes ~ '-*']) | map('join') }}"
kubeadm__directories: [/usr/bin, /usr/local/bin]
kubeadm__static_pods: >-
  {{ ((kubeadm__pods.stdout | from_json)['items'] or [] if kubeadm__pods.rc == 0 else [])
     | selectattr('metadata.labels.tier', 'defined') | selectattr('metadata.labels.tier', 'eq', 'control-plane')
     | selectattr('metadata.namespace', 'eq', 'kube-system') }}
kubeadm__pods_ready: >-
  {{ kubeadm__static_pods | map(attribute='status.conditions', default=[]) | flatten
     | selectattr('type', 'eq', 'Ready') | selectattr('status', 'eq', 'True') | length == kubeadm__static_pods | length >= 3 }}
