"""Paths and unit names on the nodes.

The agent runs this module on the nodes, so it can use only Python 3.9 and its standard library.
"""

CONFIG = "/etc/kubernetes"
PKI = f"{CONFIG}/pki"
ENCRYPTION = f"{CONFIG}/encryption.yaml"
MANIFESTS = f"{CONFIG}/manifests"
HELD_MANIFESTS = f"{CONFIG}/held-by-cpkit"  # where a restore keeps manifests while their Pods must not run
KUBELET_CONFIG = "/var/lib/kubelet/config.yaml"
KUBELET_PKI = "/var/lib/kubelet/pki"
ETCD_SETTINGS = "/etc/etcd.env"  # the environment file of Kubespray's etcd service
BALANCER_CA = "/etc/haproxy/kubernetes-ca.crt"
OPT = "/opt/cpkit"
STATE = "/var/lib/cpkit"

UNITS: dict[str, tuple[str, ...]] = {
    "control_plane": ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    "load_balancer": ("haproxy", "keepalived"),
    "worker": (),
}
KUBELET_UNITS = ("containerd", "kubelet", "kube-proxy", "flannel")  # on all hosts except load balancers
POLICY_UNIT, RELAY_UNIT = "cpkit-policy", "cpkit-metrics"  # on the same hosts, if the inventory enables them
GUARD_UNIT = "cpkit-pod-guard"  # wherever flannel runs; its nftables table has the same name

# Units of other Kubernetes distributions, which would compete for the same ports and files. The values are the
# distribution's binary and the file that has its API endpoint.
RIVALS = {
    "k3s": ("k3s", "/etc/rancher/k3s/k3s.yaml"),
    "k3s-agent": ("k3s", "/etc/systemd/system/k3s-agent.service.env"),
    "rke2-server": ("rke2", "/etc/rancher/rke2/rke2.yaml"),
    "rke2-agent": ("rke2", "/etc/rancher/rke2/config.yaml"),
    "k0scontroller": ("k0s", "/var/lib/k0s/pki/admin.conf"),
    "k0sworker": ("k0s", "/var/lib/k0s/kubelet.conf"),
    "snap.microk8s.daemon-kubelite": ("microk8s", "/var/snap/microk8s/current/credentials/client.config"),
}
