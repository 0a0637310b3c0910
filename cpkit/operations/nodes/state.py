"""Snapshot queries and safety checks for the nodes and etcd members that are about to change."""

from collections.abc import Collection
from dataclasses import replace

from cpkit.change.kubelets import runs_pods
from cpkit.change.members import CALL_TIMEOUT
from cpkit.change.refusals import refuse_newer_kubelets, require_inventory_versions
from cpkit.errors import CpkitError, Refused, require_known
from cpkit.etcd.client import MemberRow, MemberStatus
from cpkit.health.checks import gate_checks, judge, raise_blocking
from cpkit.health.gate import spare_balancers
from cpkit.health.quorum import State, membership
from cpkit.inventory.cluster import Cluster
from cpkit.pki.ca_rotation import option_names
from cpkit.snapshot.collect import collect_until
from cpkit.snapshot.etcd import open_member
from cpkit.snapshot.in_progress import new_cas, restore_in_progress
from cpkit.snapshot.model import NodeFacts, Snapshot
from cpkit.snapshot.restore import read_restore_facts
from cpkit.text import join

ETCD_PORT, API_PORT = 2380, 6443
REACHABLE_TIMEOUT = 75.0  # seconds; a host may only be busy, and a dead node stays Ready for 50 s


def collect_with_retries(cluster: Cluster, besides: Collection[str], *, new_machines: bool = False) -> Snapshot:
    """Take a snapshot, and retry while a node is unreachable, unless it is in `besides` and appears to be down.

    With `new_machines`, the hosts in `besides` have no etcd yet, but must be reachable so that they can be inspected.
    """

    def is_complete(snapshot: Snapshot) -> bool:
        unreachable = {name for name, facts in snapshot.nodes.items() if facts.host is None}
        unreachable |= {name for name, status in snapshot.etcd.statuses.items() if status.error}
        return not any(should_answer(snapshot, name) for name in unreachable)

    def should_answer(snapshot: Snapshot, name: str) -> bool:
        machine_is_new = new_machines and snapshot.nodes[name].host is None
        etcd_may_run = bool(nodes_that_reach(snapshot, name)) and not etcd_is_stopped(snapshot, name)
        pods_run = name in snapshot.workers and runs_pods(snapshot, name)
        return name not in besides or machine_is_new or etcd_may_run or pods_run

    return collect_until(cluster, is_complete, timeout=REACHABLE_TIMEOUT)


def refuse_unknown_names(cluster: Cluster, names: Collection[str]) -> None:
    """Reject a mistyped name before all hosts are read. A name that is not in the inventory may be an etcd member."""
    known = [node.name for node in (*cluster.control_plane, *cluster.workers)]
    for member in cluster.members.values() if {*names} - {*known} else ():
        try:
            with open_member(member, timeout=CALL_TIMEOUT) as client:
                members = [row.name or row.id for row in client.members()]
        except CpkitError:
            continue
        require_known(names, dict.fromkeys([*known, *members]), "a node in the inventory or an etcd member")
        return


def member_row(snapshot: Snapshot, name: str) -> MemberRow | None:
    """Find a node's etcd member by address, or by name if the address has changed."""
    rows = snapshot.etcd.members
    by_address = next((row for row in rows if snapshot.member_node(row) == name), None)
    by_name = next((row for row in rows if name == (row.name or row.id) and not snapshot.member_node(row)), None)
    return by_address or by_name


def member_state(snapshot: Snapshot, name: str) -> State | None:
    return next((member.state for member in membership(snapshot).members if member.name == name), None)


def with_planned_members(snapshot: Snapshot, names: Collection[str]) -> Snapshot:
    """Treat the named etcd members as nodes, even if the inventory omits them or has a different address."""
    for row in snapshot.etcd.members:
        name = row.name or row.id
        if name not in names or snapshot.member_node(row) or member_row(snapshot, name) != row:
            continue
        address = row.hosts[0]
        error = "the member's address is not in the inventory"
        nodes = {other: _without_peers(facts, [name]) for other, facts in snapshot.nodes.items()}
        snapshot = replace(
            snapshot,
            plan=replace(snapshot.plan, control_plane={**snapshot.plan.control_plane, name: address}),
            nodes={**nodes, name: NodeFacts(name, "control_plane", address, error=error)},
            etcd=replace(snapshot.etcd, statuses={**snapshot.etcd.statuses, name: MemberStatus(error=error)}),
        )
    return snapshot


def _without_peers(facts: NodeFacts, names: Collection[str]) -> NodeFacts:
    """Remove the results of a node's connectivity checks to the named peers."""
    if facts.host is None:
        return facts
    peers = {target: error for target, error in facts.host.peers.items() if target.rsplit(":", 1)[0] not in names}
    return replace(facts, host=replace(facts.host, peers=peers))


def nodes_that_reach(snapshot: Snapshot, name: str) -> list[str]:
    """List the nodes that can connect to this node's etcd peer port or API port."""
    ports = [f"{name}:{port}" for port in (ETCD_PORT, API_PORT)]
    return [
        other
        for other, facts in snapshot.nodes.items()
        if facts.host and any(facts.host.peers.get(port) == "" for port in ports)
    ]


def etcd_is_stopped(snapshot: Snapshot, name: str) -> bool:
    """Whether the node reports that its etcd is not running."""
    host = snapshot.nodes[name].host if name in snapshot.nodes else None
    return host is not None and not ("etcd" in host.units and host.units["etcd"].running)


def lost_its_data(snapshot: Snapshot, name: str) -> bool:
    """Whether a member has started before, but its host no longer has its data."""
    row, host = member_row(snapshot, name), snapshot.nodes[name].host
    return row is not None and bool(row.name) and host is not None and host.etcd_data is False


def has_leftover_data(snapshot: Snapshot, name: str) -> bool:
    """Whether a host has a previous member's data. Without quorum the member list is unknown, so this is false."""
    host = snapshot.nodes[name].host
    gone = bool(snapshot.etcd.members) and member_row(snapshot, name) is None
    return gone and host is not None and bool(host.etcd_data)


def require_others_healthy(snapshot: Snapshot, names: Collection[str], *, allow_degraded: bool) -> None:
    """Refuse a change while other nodes are unhealthy; connectivity reported by the changed nodes is ignored."""
    quiet = {n: _without_peers(facts, snapshot.nodes) if n in names else facts for n, facts in snapshot.nodes.items()}
    besides = {*names, *spare_balancers(snapshot)}
    findings = judge(replace(snapshot, nodes=quiet), gate_checks("before"))
    if not allow_degraded:
        hint = "Nothing was changed. To continue anyway, as long as quorum is safe, pass --allow-degraded."
        others = [finding for finding in findings if finding.node not in besides]
        raise_blocking(others, "the rest of the cluster is unhealthy", hint)


def refuse_unreachable_but_alive(snapshot: Snapshot, name: str) -> None:
    """Refuse to abandon a node that is unreachable over SSH but still running, because it cannot be stopped."""
    if name not in snapshot.nodes or snapshot.nodes[name].host is not None:
        return
    if name in snapshot.workers:
        if runs_pods(snapshot, name):
            raise Refused(
                f"SSH failed ({snapshot.nodes[name].error}), but its kubelet still reports to the API server",
                node=name,
                hint="Its Pods would run twice. Power it off, or fix SSH.",
            )
        return
    if peers := nodes_that_reach(snapshot, name):
        raise Refused(
            f"SSH failed ({snapshot.nodes[name].error}), but the node is still reachable from {join(peers)}",
            node=name,
            hint="Its services would keep running outside the cluster. Power it off, or fix SSH.",
        )
    address = snapshot.plan.control_plane[name]
    probed = any(f"{name}:{ETCD_PORT}" in facts.host.peers for facts in snapshot.nodes.values() if facts.host)
    if not probed and address in (snapshot.etcd.servers or ()):
        raise Refused(
            f"the API server is still running at {address}",
            node=name,
            hint="It would keep running outside the cluster. Power off the host, wait 15 s, and try again.",
        )


def refuse_unfinished_change(cluster: Cluster, snapshot: Snapshot, names: Collection[str]) -> None:
    """Refuse to add these nodes during an upgrade, a key rotation, or a restore.

    Hosts that are not etcd members are ignored, because they may have been removed before an upgrade.
    """
    members = {name: address for name, address in snapshot.plan.control_plane.items() if member_row(snapshot, name)}
    snapshot = replace(snapshot, plan=replace(snapshot.plan, control_plane=members))
    gone = "If a host is permanently lost, remove it first: cpkit node remove NODE"
    try:
        require_inventory_versions(snapshot)
        refuse_newer_kubelets(snapshot, names)
    except Refused as error:
        error.hint += f"\n  {gone}"
        raise
    encryption = judge(snapshot, ["api.encryption"])
    if mismatch := next((finding for finding in encryption if finding.level == "fail"), None):
        raise Refused(mismatch.text, node=mismatch.node, hint=f"{gone}\n  {mismatch.hint}")
    if rotated := new_cas(snapshot):
        raise Refused(
            "a CA rotation is in progress, and no node can join before it has finished",
            hint=f"Finish it: cpkit rotate-certs {option_names(tuple(rotated))}\n  {gone}",
        )
    refuse_during_restore(cluster)


def refuse_during_restore(cluster: Cluster) -> None:
    if restore := restore_in_progress(read_restore_facts(cluster, ())):
        raise Refused(
            f"a restore of {restore.backup} is in progress",
            hint="Finish it with the same command, or undo it: cpkit restore etcd --abort",
        )
