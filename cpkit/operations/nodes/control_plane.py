"""Add, remove and replace control-plane nodes."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from cpkit.change.binaries import fetch_binaries
from cpkit.change.drain import uncordon_on_failure
from cpkit.change.members import hand_over_leadership, members_over_ssh
from cpkit.change.refusals import plan_drain, refuse_taken_names
from cpkit.errors import Refused, Unreachable, UsageError, require_known
from cpkit.etcd.client import MemberRow
from cpkit.health.bootstrap import refuse_unknown_members
from cpkit.health.checks import Finding, judge
from cpkit.health.gate import gate_after
from cpkit.health.quorum import MembershipStage, State, joining, leader, leaving, membership, replacing
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.edit import with_address, with_nodes, without_nodes
from cpkit.kube import kubectl
from cpkit.layout.network import host_port
from cpkit.operations.nodes.change import NodeChange, NodeOptions, NodeResult, open_node_change, parse_nodes
from cpkit.operations.nodes.membership import EtcdMembership, show_copy
from cpkit.operations.nodes.state import (
    ETCD_PORT,
    collect_with_retries,
    has_leftover_data,
    lost_its_data,
    member_row,
    member_state,
    refuse_during_restore,
    refuse_unfinished_change,
    refuse_unknown_names,
    refuse_unreachable_but_alive,
    require_others_healthy,
    with_planned_members,
)
from cpkit.runs.run import Confirm, Listener, Meter
from cpkit.snapshot.model import Snapshot
from cpkit.text import join


def add_nodes(cluster: Cluster, options: NodeOptions, listener: Listener, *, confirm: Confirm) -> NodeResult:
    """Add nodes. They are written to the inventory first, so the same command resumes an interrupted run."""
    addresses = {node.name: node.address for node in cluster.control_plane}
    wanted = parse_nodes(options.nodes, addresses)
    new = {name: address for name, address in wanted.items() if name not in addresses}
    target = with_nodes(cluster.inventory, new)[1] if new else cluster
    with open_node_change(cluster, target, options, listener, "node-add") as change:
        with change.step("Read the cluster"):
            snapshot = collect_with_retries(change.target, wanted)
            refuse_unfinished_change(cluster, snapshot, wanted)
            refuse_unknown_members(snapshot)
            for name in wanted:
                if member_state(snapshot, name) in {State.SILENT, State.SICK} or lost_its_data(snapshot, name):
                    raise Refused(
                        "node is already an etcd member, but the member is not serving",
                        node=name,
                        hint="Start etcd on the node: systemctl start etcd. If the host or its data is lost: "
                        f"cpkit node replace {name}",
                    )
            refuse_taken_names(snapshot, wanted)
            stages = joining(membership(snapshot), list(wanted))
            require_others_healthy(snapshot, wanted, allow_degraded=options.allow_degraded)
        change.preflight(wanted)
        nodes = join(f"{name} ({address})" for name, address in wanted.items())
        old = [name for name in wanted if has_leftover_data(snapshot, name)]
        notes = [f"  {name}: the etcd data of a previous member will be moved aside" for name in old]
        if change.approved(f"Add {nodes} to {cluster.name}, one etcd member at a time:", stages, notes, confirm):
            fetch_binaries(cluster, listener)
            with change.monitored():
                if new:
                    change.write_inventory(lambda: with_nodes(cluster.inventory, new)[0])
                _join_nodes(change, list(wanted))
        return change.result()


def remove_nodes(cluster: Cluster, options: NodeOptions, listener: Listener, *, confirm: Confirm) -> NodeResult:
    """Remove nodes. They are removed from the inventory last, so the same command resumes an interrupted run."""
    names = options.nodes
    refuse_unknown_names(cluster, names)
    with open_node_change(cluster, cluster, options, listener, "node-remove") as change:
        with change.step("Read the cluster"):
            snapshot = with_planned_members(collect_with_retries(cluster, names), names)
            planned = snapshot.plan.control_plane
            if unknown := [name for name in names if name not in planned]:
                raise UsageError(
                    f"{unknown[0]!r} is neither a control-plane node in the inventory nor an etcd member",
                    hint=f"Choose from: {join(planned)}.",
                )
            refuse_during_restore(cluster)
            refuse_unknown_members(snapshot)
            for name in names:
                refuse_unreachable_but_alive(snapshot, name)
            stages = leaving(membership(snapshot), names)
            require_others_healthy(snapshot, names, allow_degraded=options.allow_degraded)
            change.budgets = plan_drain(cluster, snapshot, names)
            listed = frozenset(names) & {node.name for node in cluster.control_plane}
            without_nodes(cluster.inventory, listed)  # fails early if the file cannot be edited
        unreachable = {name: snapshot.nodes[name].error for name in names if snapshot.nodes[name].host is None}
        notes = [
            f"  {name} ({planned[name]}): "
            + (
                f"unreachable ({unreachable[name]}), will not be cleaned up"
                if name in unreachable
                else "services will be stopped, and data moved aside"
            )
            for name in names
        ]
        title = f"Remove {join(names)} from {cluster.name}, one etcd member at a time:"
        if change.approved(title, stages, notes, confirm):
            with change.monitored():
                _take_out_nodes(change, snapshot, stages)
                change.write_inventory(lambda: without_nodes(cluster.inventory, listed))
        units = f"kubelet {' '.join(cluster.network.units)} kube-apiserver kube-controller-manager kube-scheduler etcd"
        stop = f"systemctl disable --now {units}"
        warning = f"{join(unreachable)} still has the cluster's keys. If it comes back, run this on it: {stop}"
        return change.result(warning if unreachable else "")


def replace_node(cluster: Cluster, options: NodeOptions, listener: Listener, *, confirm: Confirm) -> NodeResult:
    """Replace a node whose host or disk is lost; the same command resumes an interrupted run."""
    (name,) = options.nodes
    addresses = {node.name: node.address for node in cluster.control_plane}
    require_known([name], addresses, "a control-plane node")
    address = options.address or addresses[name]
    moves = address != addresses[name]
    target = with_address(cluster.inventory, name, address)[1] if moves else cluster
    with open_node_change(cluster, target, options, listener, "node-replace") as change:
        with change.step("Read the cluster"):
            snapshot = collect_with_retries(cluster, [name])
            replacement = plan_replacement(snapshot, name, options, moves=moves)
            refuse_unfinished_change(cluster, snapshot, [name])
        if replacement.nothing:
            return NodeResult(cluster.name, f"{name} is a healthy etcd member; there is nothing to replace.")
        change.preflight([name])
        notes = [] if replacement.gone else ["  resuming: the lost member has already been removed"]
        title = f"Replace {name} in {cluster.name} with the host at {address}:"
        if change.approved(title, replacement.stages, notes, confirm):
            fetch_binaries(cluster, listener)
            with change.monitored():
                if replacement.gone:
                    with change.step(f"Remove the lost member {name} from etcd", nodes=[name]):
                        _remove_member(change, replacement.gone, [name])
                if moves:
                    change.write_inventory(lambda: with_address(cluster.inventory, name, address)[0])
                _join_nodes(change, [name])
        return change.result()


def _join_nodes(change: NodeChange, names: Sequence[str]) -> None:
    """Turn hosts into control-plane nodes, skipping the steps that are already done.

    A previous member's data is moved aside before the new member is added, so any data found afterward belongs to the
    new member. An API server starts only after its member has been promoted to a voter.
    """
    snapshot = collect_with_retries(change.cluster, names, new_machines=True)
    # A new host that is still unreachable stays in the list, so that the play fails. Other nodes that have lost their
    # data are left out; they are replaced later.
    hosts = {name: snapshot.nodes[name].host for name in snapshot.plan.control_plane}
    present = [name for name, host in hosts.items() if name in names or (host and host.etcd_data is not False)]
    old = [name for name in names if has_leftover_data(snapshot, name)]
    with change.locked(present):
        with change.step(f"Prepare {join(names)}", nodes=names):
            facts = {"node_present": present, "node_joining": list(names), "node_emptied": old}
            change.play("node_add.yml", present, tags="prepare", **facts)
        for number, name in enumerate(names):
            _join_etcd(change, name, names[number:])
        with change.step(f"Start the API server and the controllers on {join(names)}", nodes=names):
            change.play("node_add.yml", names, tags="control_plane")
        _update_balancers(change, snapshot, present)
        with change.step(f"Wait for {join(names)} to be healthy", nodes=names):
            change.wait(
                lambda current: [finding for name in names for finding in gate_after(current, name)],
                "node started, but is unhealthy",
            )


def _join_etcd(change: NodeChange, name: str, joining_nodes: Sequence[str]) -> None:
    snapshot = collect_with_retries(change.cluster, joining_nodes, new_machines=True)
    if member_state(snapshot, name) is State.HEALTHY:
        return
    joining(membership(snapshot), [name])  # refuses if quorum is now at risk
    url = f"https://{host_port(snapshot.plan.control_plane[name], ETCD_PORT)}"
    etcd = EtcdMembership(members_over_ssh(change.cluster), snapshot, [name])
    with change.step(f"Add {name} to etcd as a learner", nodes=[name]):
        listed = etcd.add_learner(url)
    members = ",".join(f"{member.name or name}={peer}" for member in listed for peer in member.peer_urls)
    node = next(node for node in change.cluster.control_plane if node.name == name)
    meter = Meter(change.listener, max(status.db_size for status in snapshot.etcd.statuses.values()))
    with change.step(f"Start etcd on {name}", nodes=[name]), show_copy(node, change.cluster.spec.etcd_data_dir, meter):
        change.play("node_add.yml", [name], tags="etcd", node_members=members)
    with change.step(f"Promote {name} to a voting member", nodes=[name]):
        etcd.promote(url)

        def votes(current: Snapshot) -> Sequence[Finding]:
            state = member_state(current, name)
            return () if state is State.HEALTHY else (Finding("etcd.members", name, "fail", f"etcd member is {state}"),)

        change.wait(votes, "etcd member was promoted, but is not serving")


def _update_balancers(
    change: NodeChange, snapshot: Snapshot, servers: Sequence[str], leaving_nodes: Collection[str] = ()
) -> None:
    balancers = [name for name, facts in snapshot.load_balancers.items() if facts.host]
    for name in snapshot.plan.load_balancers:
        if name not in balancers:
            change.listener.say(f"{name} is unreachable. When it is back, update it with: cpkit bootstrap")
    if balancers:
        with change.step("Update the load balancers"):
            # Skip the health gate: the cluster is degraded, and a reload drops no connections.
            change.play(
                "steps/load_balancers.yml",
                [*servers, *balancers],
                node_present=servers,
                cluster__leaving=sorted(leaving_nodes),
                gate_asked=True,
                rollout_wait=0,
            )


def _take_out_nodes(change: NodeChange, snapshot: Snapshot, stages: Sequence[MembershipStage]) -> None:
    """Drain first, then remove dead members; the load balancers stop using the others before they are stopped."""
    names = change.options.nodes
    order = [stage.node for stage in stages[1:]]
    # Only the member counts here: an API server whose healthy member is removed first hangs in its shutdown.
    healthy = {name for name in names if member_state(snapshot, name) is State.HEALTHY}
    reachable = [name for name in names if snapshot.nodes[name].host]
    present = [name for name in snapshot.plan.control_plane if snapshot.nodes[name].host]
    others = tuple(node for node in change.cluster.control_plane if node.name not in names)
    staying = replace(change.cluster, control_plane=others)

    def remove_members(chosen: Collection[str], leaving_nodes: Collection[str]) -> None:
        for name in (name for name in order if name in chosen):
            if row := member_row(snapshot, name):
                with change.step(f"Remove {name} from etcd", nodes=[name]):
                    _remove_member(change, row, leaving_nodes)

    with change.locked(present):
        if drained := change.drain(snapshot, names):
            with uncordon_on_failure(change.cluster, drained):
                now = with_planned_members(collect_with_retries(change.cluster, names), names)
                leaving(membership(now), names)  # refuses if a member failed during the drain and quorum would be lost
        dead = set(names) - healthy
        remove_members(dead, dead)
        _update_balancers(change, snapshot, [name for name in present if name not in names], names)
        if reachable:
            with change.step(f"Stop the API server and the controllers on {join(reachable)}", nodes=reachable):
                change.play("node_remove.yml", reachable, tags="control_plane")
        remove_members(healthy, names)
        if reachable:
            with change.step(f"Stop etcd on {join(reachable)} and move the data aside", nodes=reachable):
                change.play("node_remove.yml", reachable, tags="etcd")
        with change.step(f"Delete the Node object of {join(names)}", nodes=names):
            kubectl(staying, "delete", "nodes", "--ignore-not-found", names=names)
            left = [node.name for node in others if node.name in present]
            change.play("node_remove.yml", left, tags="addons", cluster__leaving=sorted(names))


def _remove_member(change: NodeChange, row: MemberRow, leaving_nodes: Collection[str]) -> None:
    """Transfer leadership if needed, remove a member, and wait until the others agree on a leader."""
    members, now = members_over_ssh(change.cluster), collect_with_retries(change.cluster, leaving_nodes)
    if any(member.id == row.id for member in now.etcd.members):
        staying = {
            name: status.applied
            for name, status in now.etcd.statuses.items()
            if name not in leaving_nodes and not status.error and not status.learner
        }
        if leader(now) in leaving_nodes and staying:
            hand_over_leadership(members, now, max(staying, key=lambda name: staying[name]))
        EtcdMembership(members, now, leaving_nodes).remove(row.id)
    change.wait(
        lambda current: judge(current, ("etcd.quorum", "etcd.leader")),
        "etcd is unhealthy after the member was removed",
        besides=leaving_nodes,
    )


@dataclass(frozen=True)
class Replacement:
    """The remaining steps of a node replacement."""

    stages: tuple[MembershipStage, ...]
    gone: MemberRow | None  # the lost member; None once it was removed
    nothing: bool = False  # the node is healthy


def plan_replacement(snapshot: Snapshot, name: str, options: NodeOptions, *, moves: bool) -> Replacement:
    """Plan the remaining steps, wherever a previous run stopped. Refuses to replace a node that is still running."""
    if not snapshot.etcd.members:
        hint = "Start as many members as possible. If a majority is permanently lost: cpkit etcd recover"
        raise Unreachable("etcd has no quorum, so no member can be replaced", hint=hint)
    known = with_planned_members(snapshot, [name])
    refuse_unknown_members(known)
    row, state = member_row(known, name), member_state(known, name)
    elsewhere = row is not None and snapshot.member_node(row) != name  # the inventory already has the new address
    if elsewhere:
        refuse_unreachable_but_alive(known, name)
    gone = row if row is not None and (elsewhere or _is_gone(known, name, row, options, moves=moves)) else None
    members = membership(known)
    stages = replacing(members, name) if gone else joining(members, [name])
    healthy = state is State.HEALTHY and not any(finding.blocks for finding in gate_after(known, name))
    if not healthy:
        require_others_healthy(known, [name], allow_degraded=options.allow_degraded)
    return Replacement(stages, gone, nothing=healthy)


def _is_gone(snapshot: Snapshot, name: str, row: MemberRow, options: NodeOptions, *, moves: bool) -> bool:
    """Return whether a member is permanently lost, and raise an error if that cannot be determined."""
    facts, state = snapshot.nodes[name], member_state(snapshot, name)
    refuse_unreachable_but_alive(snapshot, name)
    if moves:
        if facts.host is not None:
            raise Refused(
                f"the old host at {facts.address} is still up, and would conflict with its replacement",
                node=name,
                hint="Power it off first. If it is healthy, use cpkit node remove and cpkit node add instead.",
            )
        return True
    if state is State.HEALTHY:
        return False
    if facts.host is None:
        raise Unreachable(
            f"replacement host is unreachable: {facts.error}",
            node=name,
            hint=f"Start a host at {facts.address}, or specify another with --address ADDRESS\n  {facts.hint}",
        )
    if facts.host.etcd_data is None:
        raise Unreachable("cannot determine whether the node has etcd data", node=name, hint="See: cpkit health")
    if not row.name:  # the member was added, but has never started
        return False
    if facts.host.etcd_data and state is State.LEARNER:
        return False
    if facts.host.etcd_data and not options.abandon_data:
        raise Refused(
            "etcd is not serving, but its data is still on the node",
            node=name,
            hint=f"Start it on {name} with systemctl start etcd, and check its log with journalctl -u etcd.\n"
            "  If the data is corrupt, pass --abandon-data to move it aside.",
        )
    return True
