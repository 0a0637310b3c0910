# It has no containerd, no runc, no plugins for networks, and no iptables.
# Met on every minimal installation; the lab's image has them for kubeadm and for earlier releases.
rm -f /usr/bin/containerd* /usr/bin/ctr /usr/bin/runc /usr/sbin/runc /usr/sbin/iptables* /usr/sbin/ip6tables*
rm -rf /usr/lib/cni /usr/lib/systemd/system/containerd.service /lib/systemd/system/containerd.service
