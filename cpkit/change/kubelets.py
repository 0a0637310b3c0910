"""Change the version of kubelets, draining each node first."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from cpkit.change.drain import drain, note_ready_pods, require_evicted_back, uncordon, uncordon_on_failure
from cpkit.change.passes import prepare_restart
from cpkit.change.plays import Plays
from cpkit.change.rolling import Halt
from cpkit.errors import CpkitError, Interrupted
from cpkit.health.checks import raise_blocking, wait_until_healthy
from cpkit.health.kubelets import unready_nodes
from cpkit.inventory.cluster import Cluster
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot
from cpkit.text import join
from cpkit.versions import Version

UNITS = ("kubelet", "kube-proxy")  # those of Kubernetes' own version
READY_TIMEOUT = 90.0  # seconds a Node may take to be ready after a change
NOT_OPERATOR = "app!=cpkit-operator"  # it may be running this, and containers outlive a change of the kubelet


def runs_pods(snapshot: Snapshot, name: str) -> bool:
    """Whether a Node is ready, by the API server; it still says so for 50 s after a kubelet has ended."""
    node, host = (snapshot.kube_nodes or {}).get(name), snapshot.nodes[name].host
    stopped = host is not None and not ("kubelet" in host.units and host.units["kubelet"].running)
    return node is not None and node.ready and not stopped


def drainable(snapshot: Snapshot, names: Collection[str]) -> list[str]:
    """Select the nodes whose kubelet can still terminate Pods; a drain of any other would never end."""
    return [name for name in names if snapshot.nodes[name].host and runs_pods(snapshot, name)]


def require_ready(cluster: Cluster, names: Collection[str]) -> None:
    """Wait until Nodes are ready; raise what keeps them from it."""
    _, left = wait_until_healthy(
        lambda: collect(cluster), lambda snapshot: unready_nodes(snapshot, names), deadline=READY_TIMEOUT
    )
    raise_blocking(left, "a Node does not run Pods", failed=CpkitError)


def outdated_kubelets(snapshot: Snapshot, wanted: Version) -> tuple[str, ...]:
    """The Nodes that are not done with an upgrade, those of the control plane first."""
    return tuple(name for name in snapshot.kubelets if _outdated(snapshot, name, str(wanted)))


def _outdated(snapshot: Snapshot, name: str, wanted: str) -> bool:
    host, node = snapshot.nodes[name].host, (snapshot.kube_nodes or {}).get(name)
    if host is None or (node is not None and node.drained):
        return True
    if snapshot.plan.layout == "kubeadm":
        return node is not None and node.version != wanted
    found = [host.components[unit] for unit in UNITS if unit in host.components]
    return any((each.running, each.selected) != (wanted, wanted) for each in found)


def change_kubelets(
    plays: Plays,
    names: Sequence[str],
    halt: Halt,
    variables: Mapping[str, str],
    *,
    verb: str,
    at_once: int,
    drain_timeout: float | None = None,
) -> None:
    """Give kubelets another version, as many workers at once as allowed.

    Their Nodes are drained first, and the next ones only when they are ready and what was evicted runs again.
    """
    cluster = plays.cluster
    # A kubelet of another minor takes static Pods for new ones, and so restarts the control plane of its node.
    static = {node.name for node in cluster.control_plane if cluster.spec.cluster_layout == "kubeadm"}
    playbook = "steps/kubeadm_kubelets.yml" if static else "steps/kubelets.yml"
    asked: dict[str, Any] = {"gate_asked": True} if static else {}
    for batch in _batches(cluster, names, at_once):
        if halt.asked:
            raise Interrupted(f"stopped before {batch[0]}, as you asked", hint="Run the same command again to resume.")
        with plays.step(f"{verb} kubelet on {join(batch)}", nodes=batch, kind=f"{verb} kubelet"):
            require_evicted_back(cluster, timeout=drain_timeout, besides=batch)  # of an earlier run
            note_ready_pods(cluster, batch)
            drain(cluster, batch, plays.listener, timeout=drain_timeout, selector=NOT_OPERATOR, halt=halt)
            with uncordon_on_failure(cluster, batch):
                if batch[0] in static:
                    prepare_restart(plays, batch[0])
                plays.play(playbook, limit=",".join(batch), kubelets_at_once=len(batch), **variables, **asked)
            require_ready(cluster, batch)  # or else it stays drained, and the same command begins with it
            uncordon(cluster, batch)
            require_evicted_back(cluster, timeout=drain_timeout)


def _batches(cluster: Cluster, names: Sequence[str], at_once: int) -> Iterator[list[str]]:
    servers = [node.name for node in cluster.control_plane if node.name in names]
    yield from ([name] for name in servers)
    workers = [name for name in names if name not in servers]
    yield from (workers[start : start + at_once] for start in range(0, len(workers), at_once))
