# containerd, runc and the CNI plugins are not installed.
# Common to all minimal installations; the lab image includes them for kubeadm and earlier cpkit releases.
rm -rf /usr/bin/containerd* /usr/bin/ctr /usr/bin/runc /usr/sbin/runc /usr/lib/cni /lib/systemd/system/containerd.service
