# The Kubernetes minors cpkit supports, and what goes with each.
#   kubernetes         the patch used when an inventory names only the minor
#   floor              the oldest patch accepted
#   etcd               the etcd used with this minor unless the inventory names one
#   etcd_floor         the oldest etcd accepted beside it
#   containerd         the one that cpkit installs
#   containerd_tested  the oldest that containerd's makers test with this minor; an older one gets a warning
#   containerd_floor   the oldest that this kubelet works with
# Sources: https://kubernetes.io/releases/, https://etcd.io/docs/v3.7/upgrades/upgrade_3_7/
# (3.6.11 is the floor of a 3.6 -> 3.7 upgrade), https://containerd.io/releases/#kubernetes-support
minors:
  "1.35":
    kubernetes: 1.35.4
    floor: 1.35.0
    etcd: 3.6.16
    etcd_floor: 3.6.11
    containerd: 2.3.8
    containerd_tested: 1.7.28
    containerd_floor: 1.6.0
  "1.36":
    kubernetes: 1.36.3
    floor: 1.36.0
    etcd: 3.6.16
    etcd_floor: 3.6.11
    containerd: 2.3.8
    containerd_tested: 2.2.0
    containerd_floor: 1.6.0
  "1.37":
    kubernetes: 1.37.2
    floor: 1.37.0
    etcd: 3.7.3
    etcd_floor: 3.6.11
    containerd: 2.3.8
    containerd_tested: 2.3.0
    containerd_floor: 1.6.0
default: "1.36"
# What every node runs beside Kubernetes, whatever its minor.
runc: 1.5.4
cni: 1.9.1
flannel: 0.28.11
coredns: 1.14.2
pause: 3.10.2
# The web server of Kubernetes' own tests, for labs.
agnhost: 2.63.0
