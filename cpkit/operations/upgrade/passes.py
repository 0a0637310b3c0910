"""The passes of an upgrade, and when a node is done."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from cpkit.change.components import Target, component_on_node, running_versions, version_on_node
from cpkit.change.kubelets import has_kubelet
from cpkit.change.rolling import BRING_BACK, Pass, is_known, pending_nodes
from cpkit.layout.model import COMPONENTS, Group
from cpkit.layout.native import API_SERVER, CONTROLLERS, ETCD, ETCD_AND_API_SERVER
from cpkit.snapshot.model import Snapshot


def has_target(snapshot: Snapshot, node: str, component: str, target: Target) -> bool:
    """Whether a component runs the target version, and would again after a restart. kubeadm chooses etcd's itself."""
    if component == "etcd" and snapshot.layout.upgrade.by_kubeadm:
        return True
    state = component_on_node(snapshot, node, component)
    wanted = str(target.of(component)), target.emulated_by(component)
    return (state.running, state.emulates) == wanted == (state.selected, state.would_emulate)


def is_up(snapshot: Snapshot, node: str) -> bool:
    """Whether all of a node's control-plane components are running, with no interrupted change."""
    return BRING_BACK.done(snapshot, node) and all(
        component_on_node(snapshot, node, name).running for name in COMPONENTS
    )


def recovery_pass(snapshot: Snapshot, target: Target) -> Pass | None:
    """Return the pass that starts stopped services, if any node needs it. kubeadm resumes its own changes."""
    nodes = () if snapshot.layout.upgrade.by_kubeadm else snapshot.control_plane
    down = any(is_known(snapshot, node) and not is_up(snapshot, node) for node in nodes)
    return replace(BRING_BACK, done=is_up, variables=target.variables()) if down else None


def upgrade_groups(snapshot: Snapshot, target: Target, only: Collection[str] = ()) -> tuple[Group, ...]:
    """List the groups of control-plane components that this run can change, in order."""
    groups = snapshot.layout.upgrade.groups
    if target.back:
        return groups[::-1]
    for node in set(snapshot.control_plane) - set(only) if only else ():
        version = version_on_node(snapshot, node, "kube-apiserver")
        emulates = component_on_node(snapshot, node, "kube-apiserver").emulates
        if version is None or version < target.kubernetes or emulates not in {"", target.emulates}:
            groups = (ETCD, API_SERVER)  # controllers must not be newer than an API server that --only leaves out
    pending = all(pending_nodes(group_pass(group, target, only), snapshot) for group in groups[:2])
    older = any(target.of(name) < version for name in COMPONENTS for version in running_versions(snapshot, name))
    if groups[0] is ETCD and pending and not older:  # a downgrade changes one component at a time
        return (ETCD_AND_API_SERVER, *groups[2:])
    return groups


def group_pass(group: Group, target: Target, only: Collection[str] = ()) -> Pass:
    """Return the pass that changes a group of components. With `only`, other nodes are left for another run."""

    def done(snapshot: Snapshot, node: str) -> bool:
        left_out = bool(only) and node not in only
        return left_out or all(has_target(snapshot, node, component, target) for component in group.components)

    name, stops_etcd = f"{target.verb} {group.name}", "etcd" in group.components
    return Pass(name, group.playbook, done, target.variables(), stops_etcd=stops_etcd, components=group.components)


def upgrade_passes(
    snapshot: Snapshot, target: Target, only: Collection[str] = (), kubelets: Sequence[str] = (), batch: int = 1
) -> tuple[Pass, ...]:
    """List the passes for the control plane and these kubelets, in order.

    No kubelet may be newer than an API server, so kubelets are upgraded last and rolled back first.
    """
    passes = [group_pass(group, target, only) for group in upgrade_groups(snapshot, target, only)]
    kubelet = _kubelet_pass(snapshot, target, kubelets, batch)
    if target.back:
        return (kubelet, *passes)
    controllers = passes[-1]
    if controllers.components == CONTROLLERS.components and pending_nodes(controllers, snapshot):
        # Controllers and kubelets both wait for all API servers, but not for each other, so one visit does both.
        both = replace(
            kubelet,
            name=f"{controllers.name} and kubelet",
            done=lambda latest, node: controllers.done(latest, node) and has_kubelet(latest, node, target.kubernetes),
            variables={**kubelet.variables, "kubelets_with_controllers": True},
            hosts=tuple(name for name in kubelets if name in snapshot.control_plane),
            disruptive=True,
        )
        passes.insert(-1, both)
        kubelet = replace(kubelet, hosts=tuple(name for name in kubelets if name in snapshot.workers))
    return (*passes, kubelet)


def _kubelet_pass(snapshot: Snapshot, target: Target, nodes: Sequence[str], batch: int) -> Pass:
    # A kubelet of another minor version restarts the static Pods on its node.
    static = snapshot.layout.static_pods
    return Pass(
        f"{target.verb} kubelet",
        snapshot.layout.upgrade.kubelet_playbook,
        lambda latest, node: has_kubelet(latest, node, target.kubernetes),
        {**target.variables(), "kubelets_at_once": batch},
        hosts=tuple(nodes),
        batch=batch,
        disruptive=static,
        stops_etcd=static,
        stops_kubelet=True,
        drains=True,
    )
