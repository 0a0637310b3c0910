"""Reasons to refuse an upgrade that come from the state of the nodes."""

from collections.abc import Iterator

from cpkit.binaries.cache import Cache
from cpkit.binaries.fetch import cached
from cpkit.change.binaries import refuse_flags, wanted_binaries
from cpkit.change.components import Target, component_on_node, version_on_node
from cpkit.change.refusals import Refusal
from cpkit.health import gate
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.spec import ClusterSpec
from cpkit.layout.model import KUBERNETES
from cpkit.snapshot.model import Component, Snapshot
from cpkit.versions import Version, version_table


def refuse_version(snapshot: Snapshot, node: str, component: str, target: Target) -> Iterator[Refusal]:
    """Refuse a version change that a component does not support."""
    state, wanted = component_on_node(snapshot, node, component), target.of(component)
    now = version_on_node(snapshot, node, component)
    if now is None:
        facts = snapshot.nodes[node]
        hint = f"On {node}: systemctl status {component}"
        if facts.host is None:
            hint = f"{facts.hint}\n  If the host is permanently lost: cpkit node remove {node}. Then try again."
        text = f"the version of {component} is unknown: {facts.error or 'no version is installed'}"
        yield Refusal("known", text, hint, node, unknown=True, transient=True)
    elif wanted.minor < now.minor:
        yield from _refuse_downgrade(state, node, component, now, target)
    elif wanted.minor > now.minor + 1:
        hint = f"Upgrade one minor version at a time, starting with {now.major}.{now.minor + 1}."
        yield Refusal("skip", f"upgrading {component} from {now} to {wanted} skips a minor version", hint, node)
    elif wanted.minor > now.minor and state.emulates:
        text = f"{component} {now} still emulates {state.emulates}"
        yield Refusal("emulation", text, "Finalize the previous upgrade first: cpkit upgrade finalize", node)
    elif wanted.minor > now.minor and component == "etcd":
        rows = version_table()
        floor = rows.minor(target.kubernetes).etcd_floor
        if now < floor:
            good = max(floor, *(row.etcd for row in rows.minors.values() if row.etcd.series == now.series))
            text = f"etcd {now} must be at least {floor} before it is upgraded to {wanted.series}"
            yield Refusal("etcd.floor", text, f"Upgrade etcd first, with --etcd-version {good}", node)
    elif target.emulated_by(component) and now.series == wanted.series and not state.emulates:
        text = f"{component} {now} runs without emulating {target.emulates}"
        hint = f"It may have stored data that {target.emulates} cannot read. Continue without --rollback-safe."
        yield Refusal("emulation", text, hint, node)


def _refuse_downgrade(state: Component, node: str, component: str, now: Version, target: Target) -> Iterator[Refusal]:
    """Allow a minor downgrade only if no data was stored that the older version cannot read."""
    wanted = target.of(component)
    if component == "etcd":
        if not target.back:
            command = f"cpkit upgrade rollback --to {target.kubernetes} --etcd-version {wanted}"
            hint = f"etcd needs its own downgrade procedure: {command}"
        elif now.minor > wanted.minor + 1:
            hint = "etcd can be downgraded only one minor version at a time."
        else:
            return
    elif state.emulates != wanted.series:
        hint = (
            f"It does not emulate {wanted.series}, which may be unable to read data that {now.series} has stored.\n"
            "  A minor upgrade can be rolled back only if it used --rollback-safe and is not finalized.\n"
            f"  To resume an interrupted upgrade, pass --to {now}. To return to a backup: cpkit restore etcd"
        )
    elif not target.back:
        hint = f"It emulates {wanted.series}, so it can be rolled back: cpkit upgrade rollback"
    else:
        return
    yield Refusal("downgrade", f"changing {component} from {now} to {wanted} is a downgrade", hint, node)


def refuse_closed_gate(snapshot: Snapshot, node: str) -> Iterator[Refusal]:
    """Refuse if the first node is not safe to restart."""
    for finding in gate.gate_before(snapshot, node, restart=True):
        if finding.blocks:
            rule, unknown = f"gate: {finding.check}", finding.level == "unknown"
            yield Refusal(rule, finding.text, finding.hint, finding.node, unknown=unknown, transient=True)


SPARE_DISK = 64 << 20  # bytes that must remain free after the binaries are installed


def refuse_binaries(cluster: Cluster, snapshot: Snapshot, target: Target) -> Iterator[Refusal]:
    """Refuse target binaries that reject a configured flag or do not fit on a node, if they are cached.

    kubeadm pulls its own images, and checks them itself.
    """
    binaries = None if snapshot.layout.upgrade.by_kubeadm else cached(target.kubernetes, target.etcd)
    if not binaries:
        return
    yield from refuse_flags(cluster, target, binaries)
    entries = map(Cache.default().lookup, wanted_binaries(cluster.spec, target))
    needed = sum(entry.size for entry in entries if entry)
    for node, facts in snapshot.control_plane.items():
        room = facts.host.room if facts.host else None
        installed = component_on_node(snapshot, node, KUBERNETES[0]).installed
        if room and str(target.kubernetes) not in installed and room.free < needed + SPARE_DISK:
            text = f"{room.free >> 20} MiB is free in {room.path}, but the binaries need {needed >> 20} MiB"
            yield Refusal("room", text, "Free some space. You can delete versions that no symlink points to.", node)


def refuse_changed_settings(spec: ClusterSpec, snapshot: Snapshot) -> Iterator[Refusal]:
    """Refuse changed settings that all API servers must share; the first upgraded one would differ from the rest."""
    wanted = spec.shared_api_flags
    for node, facts in snapshot.control_plane.items():
        for name in facts.host.other_flags(wanted) if facts.host else ():
            text = f"kube-apiserver's --{name} differs from the inventory, which has {wanted[name]}"
            yield Refusal("fixed", text, "Restore the previous value in the inventory.", node)


def refuse_silent_workers(snapshot: Snapshot) -> Iterator[Refusal]:
    """Refuse unreachable workers, which would stop the upgrade halfway."""
    for name, facts in snapshot.workers.items():
        if facts.host is None:
            hint = f"{facts.hint}\n  If the host is permanently lost: cpkit node remove {name}. Then try again."
            yield Refusal(
                "known", f"the worker is unreachable: {facts.error}", hint, name, unknown=True, transient=True
            )
