# It has no containerd, no runc and no plugins for networks.
# Met on every minimal installation; the lab's image has them for kubeadm and for earlier releases.
rm -rf /usr/bin/containerd* /usr/bin/ctr /usr/bin/runc /usr/sbin/runc /usr/lib/cni /lib/systemd/system/containerd.service
