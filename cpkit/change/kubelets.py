"""Which kubelets can run Pods, and which have the wrong version."""

from collections.abc import Collection

from cpkit.errors import CpkitError
from cpkit.health.checks import raise_blocking, wait_until_healthy
from cpkit.health.kubelets import unready_nodes
from cpkit.inventory.cluster import Cluster
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot
from cpkit.versions import Version

UNITS = ("kubelet", "kube-proxy")  # the node components that have the Kubernetes version
READY_TIMEOUT = 90.0  # seconds to wait for a node to be Ready after a change


def runs_pods(snapshot: Snapshot, name: str) -> bool:
    """Whether a node is Ready and its kubelet runs. A Node object stays Ready for 50 s after the kubelet stops."""
    node, host = (snapshot.kube_nodes or {}).get(name), snapshot.nodes[name].host
    stopped = host is not None and not ("kubelet" in host.units and host.units["kubelet"].running)
    return node is not None and node.ready and not stopped


def drainable(snapshot: Snapshot, names: Collection[str]) -> list[str]:
    """Select the nodes whose kubelet can still terminate Pods; a drain of any other would never end."""
    return [name for name in names if snapshot.nodes[name].host and runs_pods(snapshot, name)]


def require_ready(cluster: Cluster, names: Collection[str]) -> None:
    """Wait until nodes can run Pods, or raise the reason why they cannot."""
    _, findings = wait_until_healthy(
        lambda: collect(cluster), lambda snapshot: unready_nodes(snapshot, names), deadline=READY_TIMEOUT
    )
    raise_blocking(findings, "a node cannot run Pods", failed=CpkitError)


def outdated_kubelets(snapshot: Snapshot, wanted: Version) -> tuple[str, ...]:
    """List the nodes that an upgrade has not finished, control plane first. That includes those it left drained."""
    drained = {name for name, node in (snapshot.kube_nodes or {}).items() if node.drained}
    return tuple(name for name in snapshot.kubelets if name in drained or not has_kubelet(snapshot, name, wanted))


def has_kubelet(snapshot: Snapshot, name: str, wanted: Version) -> bool:
    """Whether a node is known to run this kubelet version, and would run it again after a restart."""
    host, node = snapshot.nodes[name].host, (snapshot.kube_nodes or {}).get(name)
    if host is None:
        return False
    if not snapshot.layout.managed:  # the binaries are not in cpkit's versioned directories
        return node is None or node.version == str(wanted)
    components = (host.components[unit] for unit in UNITS if unit in host.components)
    return all(component.running == component.selected == str(wanted) for component in components)
