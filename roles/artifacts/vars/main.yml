---
# Only tools that no systemd unit runs. A service's version is selected together with its unit files, so that its binary
# never changes unexpectedly.
artifacts__select: [kubeadm, kubectl]
