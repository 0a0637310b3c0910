"""Find what `kubeadm upgrade` would overwrite or break on the nodes that are still to be upgraded."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from cpkit.change.refusals import Refusal
from cpkit.errors import CpkitError
from cpkit.inventory.cluster import Cluster, Node
from cpkit.layout.paths import KUBELET_CONFIG
from cpkit.layout.remedies import MOVE_DUPLICATE
from cpkit.snapshot.adoption import read_kubeadm_config, undone_in
from cpkit.snapshot.drift import (
    TIMEOUT,
    Difference,
    KubeadmConfig,
    Rewrite,
    compare,
    data_dir_after_upgrade,
    render_files,
)
from cpkit.snapshot.manifests import Manifests, parse_document, read_manifests
from cpkit.snapshot.model import Snapshot
from cpkit.ssh import Connection, connect, fan_out, read_files
from cpkit.text import join

PATCH = "  To keep them on one node, add a kubeadm patch there and set kubeadm_upgrade_args: [--patches=DIRECTORY]"
KEEP = f"To keep them, add them to: kubectl edit configmap kubeadm-config --namespace kube-system\n{PATCH}"
KEEP_KUBELET = KEEP.replace("kubeadm-config", "kubelet-config")
DISCARD = "To discard them, pass --discard-changes."
MOVE_DATA = (
    "Set etcd.local.dataDir to the directory that etcd uses, if that is the same on every node:\n"
    "  kubectl edit configmap kubeadm-config --namespace kube-system\n"
    '  Otherwise move the data back, one node at a time: see "A moved etcd data directory" in docs/kubeadm.md.'
)


@dataclass(frozen=True)
class NodeDrift:
    """How a node differs from what kubeadm would write."""

    difference: Difference
    moved_data: tuple[str, str] | None = None  # etcd's directory on the host now, and after the upgrade


def refuse_kubeadm_upgrade(
    cluster: Cluster,
    snapshot: Snapshot,
    control_plane: Collection[str],
    kubelets: Collection[str],
    *,
    discard: bool,
    resumed: bool,
) -> Iterator[Refusal]:
    """Check the nodes whose control plane or kubelet is still to be upgraded."""
    for name, facts in snapshot.control_plane.items():
        for path, component in (
            facts.host.duplicate_manifests.items() if facts.host and (control_plane or kubelets) else ()
        ):
            text = f"{path} also defines the {component} Pod, so the kubelet may keep running the old version"
            yield Refusal("manifests", text, MOVE_DUPLICATE, name)
    # kubeadm rewrites a control-plane node's config.yaml together with its manifests.
    nodes = [node for node in cluster.control_plane if node.name in control_plane]
    nodes += [node for node in cluster.workers if node.name in kubelets and not discard]
    drifts = read_drift(cluster, [node for node in nodes if snapshot.nodes[node.name].host])  # others are refused
    for name, drift in drifts.items():
        if drift.moved_data:  # no override: etcd would start on stale data, or on none
            text = "etcd's data is in {}, but after the upgrade etcd would start from {}".format(*drift.moved_data)
            yield Refusal("etcd.data_dir", text, MOVE_DATA, name)
    if not discard:
        # Halfway through an upgrade, an old kubeadm may not understand the configuration that the new one uploaded.
        known = {name: drift.difference for name, drift in drifts.items() if not (resumed and drift.difference.error)}
        yield from refuse_edits(known)


def refuse_edits(differences: Mapping[str, Difference]) -> Iterator[Refusal]:
    """Manual edits that kubeadm's upgrade would overwrite."""
    for name, difference in differences.items():
        if difference.error:
            text = f"cannot determine what kubeadm's upgrade would overwrite: {difference.error}"
            yield Refusal("undone", text, "Fix that, or pass --discard-changes to upgrade anyway.", name, unknown=True)
    for undone in undone_in(differences):
        lines = "; ".join(undone.lines)
        text = f"kubeadm's upgrade would undo changes in {undone.manifest} on {join(undone.nodes)}: {lines}"
        yield Refusal("undone", text, f"{KEEP_KUBELET if undone.manifest == KUBELET_CONFIG else KEEP}\n  {DISCARD}")


def read_drift(cluster: Cluster, nodes: Sequence[Node]) -> dict[str, NodeDrift]:
    """Compare these nodes with kubeadm's configuration, all at once."""
    try:
        config = read_kubeadm_config(cluster.control_plane) if nodes else KubeadmConfig()
    except CpkitError as error:
        return {node.name: NodeDrift(Difference(error=str(error))) for node in nodes}

    def read(node: Node) -> NodeDrift:
        with connect(node) as connection:
            return read_node_drift(connection, config, cluster.spec.kubeadm_upgrade_args)

    return {
        name: NodeDrift(Difference(error=result.message)) if isinstance(result, CpkitError) else result
        for name, result in fan_out(nodes, read, deadline=2 * TIMEOUT).items()
    }


def read_node_drift(connection: Connection, config: KubeadmConfig, upgrade_args: Sequence[str]) -> NodeDrift:
    """Compare one node with what `kubeadm upgrade` would write when given these arguments."""
    rewrite, manifests = _rewrite(connection, upgrade_args), Manifests()
    if connection.node.role == "control_plane":
        manifests = read_manifests(connection, timeout=TIMEOUT)
    else:
        rewrite = replace(rewrite, etcd=False, control_plane=False)
    rendering = render_files(connection, config, rewrite, manifests.text("kube-apiserver"))
    now, after = manifests.etcd.data_dir, data_dir_after_upgrade(rendering, config) if rewrite.etcd else ""
    moved = now and after and connection.run(["test", now, "-ef", after], sudo=True, timeout=TIMEOUT).rc
    return NodeDrift(compare(rendering, config), (now, after) if moved else None)


def _rewrite(connection: Connection, upgrade_args: Sequence[str]) -> Rewrite:
    """Interpret the arguments of `kubeadm upgrade`, and the UpgradeConfiguration that they may name."""
    options: dict[str, str] = {}
    for word, following in zip(upgrade_args, [*upgrade_args[1:], ""], strict=False):
        name, equals, value = word.partition("=")
        options[name] = value if equals else following
    configured: dict[str, Any] = {}
    if path := options.get("--config"):
        document = parse_document(read_files(connection, [path], timeout=TIMEOUT)[path].decode(errors="replace"))
        configured = document.get("node") or {}
    skipped = options.get("--skip-phases", "").split(",") + list(configured.get("skipPhases") or ())
    control_plane = "control-plane" not in skipped
    etcd = options.get("--etcd-upgrade", str(configured.get("etcdUpgrade"))).lower() not in ("false", "f", "0")
    patches = options.get("--patches") or (configured.get("patches") or {}).get("directory") or ""
    return Rewrite(control_plane and etcd, control_plane, "kubelet-config" not in skipped, patches)
