"""The manual procedures from the kubeadm documentation, run on one node at a time without pauses."""

from cpkit.binaries.fetch import ensure
from cpkit.inventory.cluster import Cluster
from cpkit.kube import kubectl
from cpkit.lab.containers import path_on_node
from cpkit.operations.lab.kubeadm import run_as_root
from cpkit.versions import Version

# The documentation sleeps for 20 seconds twice; this waits only as long as needed.
RESTART = """
mkdir -p /root/aside && mv /etc/kubernetes/manifests/*.yaml /root/aside
while pidof etcd kube-apiserver kube-controller-manager kube-scheduler; do sleep 0.5; done
mv /root/aside/*.yaml /etc/kubernetes/manifests
until curl --insecure --silent --fail https://127.0.0.1:6443/readyz; do sleep 0.5; done
"""
LINK = ("ln", "--symbolic", "--force", "--target-directory=/usr/bin")


def renew_by_hand(cluster: Cluster) -> None:
    """Renew all certificates, and restart the static Pods."""
    for node in cluster.control_plane:
        run_as_root(node, "kubeadm", "certs", "renew", "all")
        run_as_root(node, "sh", "-ec", RESTART)


def upgrade_by_hand(cluster: Cluster, version: Version) -> None:
    """Upgrade the control plane, and then drain each node and upgrade its kubelet."""
    binaries = {name: path_on_node(binary.path) for name, binary in ensure(version, cluster.spec.etcd).items()}
    nodes = (*cluster.control_plane, *cluster.workers)
    for node in nodes:
        run_as_root(node, *LINK, binaries["kubeadm"])
        words = ("apply", f"v{version}", "--yes") if node == nodes[0] else ("node",)
        run_as_root(node, "kubeadm", "upgrade", *words, "--ignore-preflight-errors=all")
    for node in nodes:
        kubectl(cluster, "drain", "--ignore-daemonsets", names=[node.name], timeout=300)
        run_as_root(node, *LINK, binaries["kubelet"], binaries["kubectl"])
        run_as_root(node, "systemctl", "restart", "kubelet")
        for condition in (f"jsonpath={{.status.nodeInfo.kubeletVersion}}=v{version}", "condition=Ready"):
            kubectl(cluster, "wait", f"--for={condition}", "--timeout=280s", f"node/{node.name}", timeout=300)
        kubectl(cluster, "uncordon", names=[node.name])
