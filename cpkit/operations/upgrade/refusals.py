"""What forbids an upgrade on the nodes."""

from collections.abc import Iterator

from cpkit.binaries.cache import Cache
from cpkit.binaries.fetch import cached
from cpkit.change.binaries import refuse_flags, wanted_binaries
from cpkit.change.components import KUBERNETES, Target, component_on_node, version_on_node
from cpkit.change.refusals import Refusal
from cpkit.health import gate
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.spec import ClusterSpec
from cpkit.snapshot.model import Component, Snapshot
from cpkit.versions import Version, version_table


def refuse_version(snapshot: Snapshot, node: str, component: str, target: Target) -> Iterator[Refusal]:
    """Why a component must not go from its version to the target's."""
    found, now, wanted = (
        component_on_node(snapshot, node, component),
        version_on_node(snapshot, node, component),
        target.of(component),
    )
    if now is None:
        facts = snapshot.nodes[node]
        hint = f"On {node}: systemctl status {component}"
        if facts.host is None:
            hint = f"{facts.hint}\n  If the machine is lost for good: cpkit node remove {node}. Then run this again."
        text = f"the version of {component} is unknown: {facts.error or 'none is selected'}"
        yield Refusal("known", text, hint, node, unknown=True, transient=True)
    elif wanted.minor < now.minor:
        yield from _refuse_downgrade(found, node, component, now, target)
    elif wanted.minor > now.minor + 1:
        hint = f"One minor after the other: first to {now.major}.{now.minor + 1}."
        yield Refusal("skip", f"{component} {now} to {wanted} skips a minor", hint, node)
    elif wanted.minor > now.minor and found.emulates:
        text = f"{component} {now} still emulates {found.emulates}"
        yield Refusal("emulation", text, "First finalize the upgrade before: cpkit upgrade finalize", node)
    elif wanted.minor > now.minor and component == "etcd":
        rows = version_table()
        floor = rows.minor(target.kubernetes).etcd_floor
        if now < floor:
            good = max(floor, *(row.etcd for row in rows.minors.values() if row.etcd.series == now.series))
            text = f"etcd {now} must be at least {floor} before it is upgraded to {wanted.series}"
            yield Refusal("etcd.floor", text, f"First upgrade it: --etcd-version {good}", node)
    elif target.emulated_by(component) and now.series == wanted.series and not found.emulates:
        text = f"{component} {now} runs without emulating {target.emulates}"
        hint = f"It may have written what {target.emulates} does not understand. Continue without --rollback-safe."
        yield Refusal("emulation", text, hint, node)


def _refuse_downgrade(found: Component, node: str, component: str, now: Version, target: Target) -> Iterator[Refusal]:
    """A minor goes back only where nothing was written that the one before does not understand."""
    wanted = target.of(component)
    if component == "etcd":
        if not target.back:
            command = f"cpkit upgrade rollback --to {target.kubernetes} --etcd-version {wanted}"
            hint = f"etcd has its own procedure for it: {command}"
        elif now.minor > wanted.minor + 1:
            hint = "etcd goes back one minor at a time."
        else:
            return
    elif found.emulates != wanted.series:
        hint = (
            f"It does not emulate {wanted.series}, which may not understand what {now.series} has written.\n"
            "  Only an upgrade with --rollback-safe that is not finalized can be rolled back.\n"
            f"  To resume an interrupted upgrade: --to {now}. To return to a backup: cpkit restore etcd"
        )
    elif not target.back:
        hint = f"It emulates {wanted.series}, so it can be rolled back: cpkit upgrade rollback"
    else:
        return
    yield Refusal("downgrade", f"{component} {now} to {wanted} is a downgrade", hint, node)


def refuse_closed_gate(snapshot: Snapshot, node: str) -> Iterator[Refusal]:
    """Why the first node must not be restarted now."""
    for found in gate.gate_before(snapshot, node, restart=True):
        if found.blocks:
            unknown = found.level == "unknown"
            yield Refusal(f"gate: {found.check}", found.text, found.hint, found.node, unknown=unknown, transient=True)


SPARE_DISK = 64 << 20  # bytes that stay free beside the binaries


def refuse_binaries(cluster: Cluster, snapshot: Snapshot, target: Target) -> Iterator[Refusal]:
    """Why the target's binaries cannot be used, as far as they are in the cache: no room for them, or their flags.

    kubeadm brings its own, and checks them itself.
    """
    binaries = cached(target.kubernetes, target.etcd) if snapshot.plan.layout == "cpkit" else None
    if not binaries:
        return
    yield from refuse_flags(cluster, target, binaries)
    entries = map(Cache.default().lookup, wanted_binaries(cluster.spec, target))
    needed = sum(entry.size for entry in entries if entry)
    for node, facts in snapshot.control_plane.items():
        room = facts.host.room if facts.host else None
        installed = component_on_node(snapshot, node, KUBERNETES[0]).installed
        if room and str(target.kubernetes) not in installed and room.free < needed + SPARE_DISK:
            text = f"{room.free >> 20} MiB are free under {room.path}, and the binaries need {needed >> 20}"
            yield Refusal("room", text, "Free some space: versions that no link selects may be deleted.", node)


def refuse_changed_settings(spec: ClusterSpec, snapshot: Snapshot) -> Iterator[Refusal]:
    """Settings that all API servers must share, and that the first upgraded one would have alone."""
    wanted = spec.shared_api_flags
    for node, facts in snapshot.control_plane.items():
        for name in facts.host.other_flags(wanted) if facts.host else ():
            text = f"its API server has another --{name} than the inventory: {wanted[name]}"
            yield Refusal("fixed", text, "Put the old value back into the inventory.", node)


def refuse_silent_workers(snapshot: Snapshot) -> Iterator[Refusal]:
    """Workers that do not answer: they would stop the upgrade when it has begun."""
    for name, facts in snapshot.workers.items():
        if facts.host is None:
            hint = f"{facts.hint}\n  If the machine is lost for good: cpkit node remove {name}. Then run this again."
            yield Refusal("known", f"it does not answer: {facts.error}", hint, name, unknown=True, transient=True)
