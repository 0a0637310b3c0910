# Other software left a CNI configuration behind, which containerd would use for Pods.
# Common where Podman, k3s or an earlier cluster was installed.
mkdir -p /etc/cni/net.d
cat >/etc/cni/net.d/05-left.conflist <<END
{"cniVersion": "0.4.0", "name": "left", "plugins": [{"type": "bridge", "bridge": "left0", "isGateway": true,
 "ipMasq": true, "ipam": {"type": "host-local", "ranges": [[{"subnet": "172.18.0.0/16"}]]}}]}
END
