---
# Which programs get a new version.
kubeadm__programs: [kubeadm]
kubeadm__form: >-
  {{ 'deb' if kubeadm__package.results[0].stdout == 'installed' else 'rpm' if kubeadm__package.results[1].rc == 0 else 'files' }}
# They are held by the line `exclude` of their repository, which stays. To pass it, dnf 4 wants `all`, and dnf 5 `*`.
kubeadm__dnf: [dnf, install, --assumeyes, "--setopt=disable_excludes=all,*"]
kubeadm__rpms: "{{ kubeadm__programs | product(['-' ~ cluster__kubernetes]) | map('join') }}"
kubeadm__packages: "{{ kubeadm__programs | product(['=' ~ cluster__kubernetes ~ '-*']) | map('join') }}"
kubeadm__folders: [/usr/bin, /usr/local/bin]
