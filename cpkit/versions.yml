# The Kubernetes minor versions that cpkit supports, and their components.
#   kubernetes         the patch release used if an inventory sets only the minor version
#   floor              the oldest patch accepted
#   etcds              what `cluster_etcd_version: auto` means from each Kubernetes patch release on. An inventory without
#                      the variable gets the first entry. Only add entries: running clusters depend on existing ones
#   etcd_floor         the oldest etcd version accepted
#   containerd         the containerd version that cpkit installs
#   containerd_tested  the oldest containerd version tested upstream with this minor version; older ones get a warning
#   containerd_floor   the oldest containerd version that this kubelet works with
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
# The version for inventories that set none. Do not change it: such clusters run it. New inventories set their version.
unnamed: 1.36.3
# Components that are the same for every Kubernetes version.
runc: 1.5.4
cni: 1.9.1
flannel: 0.28.11
coredns: 1.14.2
pause: 3.10.2
metrics_server: 0.8.1
# The Kubernetes test web server, used in labs.
agnhost: 2.63.0
