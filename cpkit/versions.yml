# The Kubernetes minors cpkit supports, and what goes with each.
#   kubernetes         the patch used when an inventory names only the minor
#   floor              the oldest patch accepted
#   etcds              what `cluster_etcd_version: auto` means from each patch of Kubernetes on; an inventory without
#                      the variable means the first. Add to these, and change none, as clusters run them
#   etcd_floor         the oldest etcd accepted beside it
#   containerd         the one that cpkit installs
#   containerd_tested  the oldest that containerd's makers test with this minor; an older one gets a warning
#   containerd_floor   the oldest that this kubelet works with
# Sources: https://kubernetes.io/releases/, https://etcd.io/docs/v3.7/upgrades/upgrade_3_7/
# (3.6.11 is the floor of a 3.6 -> 3.7 upgrade), https://containerd.io/releases/#kubernetes-support
minors:
  "1.35":
    kubernetes: 1.35.12
    floor: 1.35.0
    etcds: {1.35.0: 3.6.16, 1.35.12: 3.6.18}
    etcd_floor: 3.6.11
    containerd: 2.3.8
    containerd_tested: 1.7.28
    containerd_floor: 1.6.0
  "1.36":
    kubernetes: 1.36.8
    floor: 1.36.0
    etcds: {1.36.0: 3.6.16, 1.36.8: 3.6.18}
    etcd_floor: 3.6.11
    containerd: 2.3.8
    containerd_tested: 2.2.0
    containerd_floor: 1.6.0
  "1.37":
    kubernetes: 1.37.3
    floor: 1.37.0
    etcds: {1.37.0: 3.7.3, 1.37.3: 3.7.5}
    etcd_floor: 3.6.11
    containerd: 2.3.8
    containerd_tested: 2.3.0
    containerd_floor: 1.6.0
default: "1.36"
# What an inventory means that names no version. It stays, as such clusters run it; new inventories name theirs.
unnamed: 1.36.3
# What every node runs beside Kubernetes, whatever its minor.
runc: 1.5.4
cni: 1.9.1
flannel: 0.28.11
coredns: 1.14.2
pause: 3.10.2
metrics_server: 0.8.1
# The web server of Kubernetes' own tests, for labs.
agnhost: 2.63.0
