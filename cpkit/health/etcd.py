"""Check etcd's members, storage, and maintenance needs."""

from collections.abc import Iterator

from cpkit.etcd.client import LARGEST_HASHED, MemberRow, MemberStatus
from cpkit.health.checks import (
    MemberContext,
    Verdict,
    check,
    etcd_hint,
    fail,
    member_check,
    most_common,
    ok,
    unknown,
    warn,
    why_silent,
)
from cpkit.health.quorum import MOVED, State, leader, membership, warn_if_even
from cpkit.snapshot.model import Snapshot
from cpkit.text import join

CATCH_UP = 1000  # Raft log entries that a member may lag and still count as caught up
NOTABLE_LAG = 100
ALL_DOWN_HINT = "Bring the nodes back up. The other findings show why each member is not responding."


@check("etcd.quorum", gate=("before", "after"))
def quorum(snapshot: Snapshot) -> Iterator[Verdict]:
    """A majority of all voters is healthy."""
    members = membership(snapshot)
    responding = [status for status in snapshot.etcd.statuses.values() if not status.error]
    if members.has_quorum:
        full = len(members.healthy) == len(members.voters)
        hint = "Bring the missing members back before you make any other change."
        yield ok(members.words()) if full else warn(members.words(), hint)
    elif not responding:
        yield unknown("no etcd member is responding", ALL_DOWN_HINT)
    elif any(not status.linearizable for status in responding):
        text = f"etcd accepts writes, but only {len(members.healthy)} of {len(members.voters)} voters are reachable"
        yield unknown(text, "Restore access to the other nodes. Until then, no node is safe to take down.")
    else:
        silent = [member.name for member in members.voters if member.state is State.SILENT]
        start = f"Start etcd on {join(silent)}" if silent else "Open port 2380 between the members"
        yield fail(members.words(), f"{start}. Without quorum, etcd rejects writes. Do not delete any member's data.")


@check("etcd.members", gate=("before", "after"))
def members(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every control-plane node is a started, voting etcd member, and there are no other members."""
    rows = {snapshot.member_node(row): row for row in snapshot.etcd.members}
    for name in snapshot.plan.members:
        yield _judge_member(snapshot, name, rows.get(name))
    for row in snapshot.etcd.members:
        if not snapshot.member_node(row):
            text = f"{row.name or 'an unstarted member'} ({row.id}) is an etcd member but is not in the inventory"
            remove = snapshot.layout.remedies.remove(row.name, row.id, leader(snapshot))
            yield fail(text, f"If it is permanently lost, remove it: {remove}")
    if len(snapshot.plan.members) > 1 and (warning := warn_if_even(len(membership(snapshot).voters))):
        yield warn(warning, snapshot.layout.remedies.odd_members)


def _judge_member(snapshot: Snapshot, name: str, row: MemberRow | None) -> Verdict:
    status, remedy = snapshot.etcd.status(name), snapshot.layout.remedies
    if status.other_cluster:
        hint = (
            "Check the addresses in the inventory. This member may belong to another cluster; if so, do not stop it.\n"
            f"  If {name} started without its data, stop etcd there and run: {remedy.replace(name, abandon_data=True)}"
        )
        return fail(status.error, hint, node=name)
    if snapshot.etcd.members and row is None:
        return fail("not a member of the etcd cluster", f"Add it: {remedy.add(name)}", node=name)
    if row is not None and not row.name:
        hint = f"Finish adding it: {remedy.add(name)}"
        return fail("etcd member was added but never started", hint, node=name)
    if status.error:
        return _silent(snapshot, name, status.error)
    if status.learner or (row is not None and row.learner):
        hint = f"Promote it when it has caught up: {remedy.add(name)}"
        return warn("etcd member is still a learner and cannot vote", hint, node=name)
    if not status.leader or status.linearizable:
        why = f"etcd linearizable read failed: {status.linearizable}" if status.leader else "etcd member has no leader"
        return fail(why, "Check the other members first. This one is waiting for quorum.", node=name)
    return ok(f"voting etcd member, {'leader' if leader(snapshot) == name else 'follower'}", node=name)


def _silent(snapshot: Snapshot, name: str, why: str) -> Verdict:
    """Report an unresponsive member. Its peers' connections show whether it is down or only cpkit cannot reach it."""
    if url := snapshot.plan.external_etcd.get(name):
        level = fail if any(node.host for node in snapshot.control_plane.values()) else unknown
        return level(f"etcd at {url} is unreachable from the control plane: {why}", etcd_hint(snapshot), node=name)
    dials = [
        node.host.peers[f"{name}:2380"]
        for node in snapshot.control_plane.values()
        if node.host and f"{name}:2380" in node.host.peers
    ]
    host, remedy = snapshot.nodes[name].host, snapshot.layout.remedies
    hint = f"On {name}: {remedy.logs('etcd')}"
    if host and host.etcd_data is False:
        lost = f"Check that the data disk is mounted. If the data is lost: {remedy.replace(name)}"
        return fail("etcd cannot start because its data is missing", lost, node=name)
    if host and host.etcd_lost_address:
        moved = f"Restore the old address. Or put the new one in the inventory and run: {remedy.replace(name)}"
        why = f"etcd is configured to listen on {host.etcd_lost_address}, but the host no longer has that address"
        return fail(why, moved if membership(snapshot).has_quorum else MOVED, node=name)
    if host and host.etcd_forgot:
        why = "etcd has lost writes that it had acknowledged; the VM or its disk may have been reverted to a snapshot"
        return fail(why, f"Resync it from the other members: {remedy.replace(name, abandon_data=True)}", node=name)
    unit = host.units.get("etcd") if host else None
    if unit and (unit.state, unit.sub) == ("activating", "start"):
        why = "etcd is starting: it is syncing data from the other members or waiting for quorum"
        return fail(why, f"It is still syncing if its `member/snap` directory is growing. {hint}", node=name)
    if unit and not unit.running:
        return fail(f"etcd is {unit.state}", hint, node=name)
    if host or (dials and all(dials)):
        return fail(f"etcd is not responding: {why}" if host else "etcd is unreachable from its peers", hint, node=name)
    return unknown(f"cannot reach the etcd member: {why}", snapshot.nodes[name].hint or hint, node=name)


@check("etcd.leader", gate=("before", "after"))
def one_leader(snapshot: Snapshot) -> Iterator[Verdict]:
    """All members agree on the leader."""
    chosen = leader(snapshot)
    views = {name: status.leader for name, status in snapshot.etcd.statuses.items() if not status.error}
    if not views:
        yield unknown("the etcd leader is unknown: no member is responding", ALL_DOWN_HINT)
        return
    if not chosen:
        yield fail("etcd has no leader", "A majority of voters must be able to reach each other on port 2380.")
        return
    majority = most_common(views.values())
    for name, view in views.items():
        if view != majority:
            text = f"etcd reports {view or 'no member'} as the leader, but the other members report {chosen}"
            yield fail(text, f"Check that {name} can reach the other nodes on port 2380.", node=name)
    yield ok(f"{chosen} is the etcd leader")


@check("etcd.term", gate=("before", "after"))
def steady_term(snapshot: Snapshot) -> Iterator[Verdict]:
    """The Raft term is the same on all members and did not change between two readings."""
    terms = {term for status in snapshot.etcd.statuses.values() for term in status.terms}
    if not terms:
        yield unknown("no etcd member reported its Raft term", ALL_DOWN_HINT)
    elif len(terms) > 1:
        text = f"the Raft term changed from {min(terms)} to {max(terms)}: an etcd leader election is in progress"
        yield warn(text, "If this continues, check disk latency (node.fsync) and the network between the nodes.")
    else:
        yield ok(f"Raft term {terms.pop()} is stable")


@member_check("etcd.lag", gate=("before", "after"))
def lag(member: MemberContext) -> Iterator[Verdict]:
    """Every member has caught up with the committed Raft log."""
    top = max(status.index for status in member.snapshot.etcd.statuses.values())
    behind = max(0, top - member.status.applied)
    hint = f"It should catch up on its own. If it does not, check the disk and network of {member.name}."
    if behind > CATCH_UP:
        yield fail(f"etcd is {behind} Raft log entries behind", hint)
    elif behind > NOTABLE_LAG:
        yield warn(f"etcd is {behind} Raft log entries behind", hint)
    else:
        yield ok("etcd is caught up")


MIB = 1 << 20
NEARLY_FULL, FULL = 0.80, 0.95  # of the quota


def worth_defragmenting(status: MemberStatus, quota: int) -> bool:
    """Whether much of the database file is free pages, or only free pages keep it near its quota."""
    free = status.db_size - status.db_in_use
    return free >= max(100 * MIB, 0.45 * status.db_size) or status.db_size >= FULL * quota > status.db_in_use


@member_check("etcd.alarms", gate=("before", "after"))
def alarms(member: MemberContext) -> Iterator[Verdict]:
    """No member has raised an alarm."""
    hints = {
        "NOSPACE": "etcd is rejecting writes. To recover: cpkit etcd recover-space",
        "CORRUPT": "This member's data differs from the other members. Stop etcd on it and run: "
        f"{member.snapshot.layout.remedies.replace('NODE', abandon_data=True)}\n"
        "  Then run: cpkit etcd alarms --disarm",
    }
    for alarm in member.status.alarms:
        yield fail(f"etcd alarm {alarm} is active", hints.get(alarm, "See: cpkit etcd alarms"), about=alarm)
    if not member.status.alarms:
        yield ok("no etcd alarms")


@member_check("etcd.size")
def size(member: MemberContext) -> Iterator[Verdict]:
    """The database is well below its quota."""
    quota = member.status.quota or member.snapshot.plan.quota
    used, file = member.status.db_in_use / quota, member.status.db_size / quota
    setting = member.snapshot.layout.remedies.quota
    text = f"etcd data uses {member.status.db_in_use / MIB:.1f} MiB, {used:.0%} of the {quota / MIB:.0f} MiB quota"
    if file >= FULL > used:  # etcd compares the file's size, free pages included
        yield fail(
            f"the database file is at {file:.0%} of the quota; {text}", "Reclaim the free space: cpkit etcd defrag"
        )
    elif used >= FULL:
        yield fail(text, f"Delete unneeded objects or raise {setting} before etcd starts rejecting writes.")
    elif used >= NEARLY_FULL:
        yield warn(text, "Find out what is growing (etcdctl get --prefix --keys-only /registry) or raise the quota.")
    else:
        yield ok(text)


@member_check("etcd.fragmentation")
def fragmentation(member: MemberContext) -> Iterator[Verdict]:
    """Most of the database file is in use."""
    status = member.status
    part = status.db_in_use / status.db_size if status.db_size else 1.0
    text = f"{part:.0%} of the {status.db_size / MIB:.1f} MiB etcd database file is in use"
    if worth_defragmenting(status, status.quota or member.snapshot.plan.quota):
        yield warn(text, "Defragment one member at a time, the leader last: cpkit etcd defrag")
    else:
        yield ok(text)


@check("etcd.hash", gate=("before",))
def same_keys(snapshot: Snapshot) -> Iterator[Verdict]:
    """All members hold the same data: their key-value hashes match at the same revision."""
    hashes = {n: (s.compacted, s.hash) for n, s in snapshot.etcd.statuses.items() if s.hash is not None}
    large = [name for name, status in snapshot.etcd.statuses.items() if status.db_size > LARGEST_HASHED]
    late = [name for name, status in snapshot.etcd.statuses.items() if status.hash_late]
    silent = [name for name in snapshot.plan.members if name not in {*hashes, *large, *late}]
    for compacted in sorted({compacted for compacted, _ in hashes.values()}):
        # Hashes of different compaction points cover different keys and cannot be compared.
        group = {name: value for name, (at, value) in hashes.items() if at == compacted}
        majority = most_common(group.values())
        for name in (name for name, value in group.items() if value != majority):
            text = f"etcd data differs from the other members at revision {snapshot.etcd.revision}"
            yield fail(
                text,
                "Do not restart this member. Save a snapshot, stop etcd on it, and run: "
                f"{snapshot.layout.remedies.replace(name, abandon_data=True)}",
                node=name,
            )
    for name in silent:
        yield why_silent(snapshot, name, "the member returned no hash")
    for name in late:  # only a warning, or a slow host could never be upgraded
        hint = "etcd runs its own comparison after each compaction. The host may be slow or busy: see node.fsync."
        yield warn("etcd data was not compared: hashing timed out", hint, node=name)
    if large:
        size = f"{LARGEST_HASHED >> 20} MiB"
        yield ok(f"etcd data was not compared: databases over {size} rely on etcd's own check after each compaction")
    if hashes and len({compacted for compacted, _ in hashes.values()}) > 1:
        yield unknown("cannot compare etcd data: a compaction ran during the check", "Try again.")
    elif len(hashes) > 1 and len(set(hashes.values())) == 1:
        yield ok(f"etcd data matches on {len(hashes)} members at revision {snapshot.etcd.revision}")
    elif len(snapshot.plan.members) == 1 and hashes:
        yield ok("only one etcd member, nothing to compare")


@check("etcd.version")
def version(snapshot: Snapshot) -> Iterator[Verdict]:
    """All members run the etcd version that the inventory specifies."""
    versions = {name: status.version for name, status in snapshot.etcd.statuses.items() if status.version}
    for name in snapshot.plan.members:
        if name not in versions:
            yield why_silent(snapshot, name, "the member reported no version")
        elif versions[name] != snapshot.plan.etcd:
            text = f"running etcd {versions[name]}; the inventory specifies {snapshot.plan.etcd}"
            yield warn(text, "Finish the upgrade, or set cluster_etcd_version to the running version.", node=name)
    if versions and set(versions.values()) == {snapshot.plan.etcd}:
        yield ok(f"etcd {snapshot.plan.etcd}")
