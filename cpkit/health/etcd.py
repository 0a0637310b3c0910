"""Check etcd: members, storage and maintenance."""

from collections.abc import Iterator

from cpkit.etcd.client import LARGEST_HASHED, MemberRow, MemberStatus
from cpkit.health.checks import (
    MemberSeen,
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
from cpkit.health.quorum import MOVED, State, join, leader, membership, warn_if_even
from cpkit.health.remedies import remedies
from cpkit.snapshot.model import Snapshot

CATCH_UP = 1000  # log entries; more behind than this is not caught up
NOTABLE_LAG = 100


@check("etcd.quorum", gate=("before", "after"))
def quorum(snapshot: Snapshot) -> Iterator[Verdict]:
    """A majority of all voters is healthy."""
    members = membership(snapshot)
    asked = [status for status in snapshot.etcd.statuses.values() if not status.error]
    if members.has_quorum:
        full = len(members.healthy) == len(members.voters)
        hint = "Bring the missing members back before anything else is touched."
        yield ok(members.words()) if full else warn(members.words(), hint)
    elif not asked:
        yield unknown("no etcd member answers", "Bring the nodes back, or look at the reasons below.")
    elif any(not status.linearizable for status in asked):
        text = f"etcd accepts writes, but only {len(members.healthy)} of {len(members.voters)} voters answer"
        yield unknown(text, "Make the other nodes reachable; until then none is safe to take down.")
    else:
        silent = [member.name for member in members.voters if member.state is State.SILENT]
        start = f"Start etcd on {join(silent)}" if silent else "Let the members reach each other on port 2380"
        yield fail(
            members.words(), f"{start}: without a majority etcd accepts no writes. Do not delete any member's data."
        )


@check("etcd.members", gate=("before", "after"))
def members(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every control-plane node is a started, voting member, and nobody else is."""
    rows = {snapshot.member_node(row): row for row in snapshot.etcd.members}
    for name in snapshot.plan.members:
        yield _judge_member(snapshot, name, rows.get(name))
    for row in snapshot.etcd.members:
        if not snapshot.member_node(row):
            text = f"{row.name or 'an unstarted member'} ({row.id}) is a member and not in the inventory"
            yield fail(text, f"Remove it if it is gone for good: {remedies(snapshot).remove(row, leader(snapshot))}")
    if len(snapshot.plan.members) > 1 and (warning := warn_if_even(len(membership(snapshot).voters))):
        yield warn(warning, remedies(snapshot).odd_members)


def _judge_member(snapshot: Snapshot, name: str, row: MemberRow | None) -> Verdict:
    status, remedy = snapshot.etcd.status(name), remedies(snapshot)
    if status.other_cluster:
        hint = (
            "Is each address in the inventory right? It may be another cluster's, which must not be stopped.\n"
            f"  If {name} has started without its data: stop its etcd, then: {remedy.replace(name, abandon_data=True)}"
        )
        return fail(status.error, hint, node=name)
    if snapshot.etcd.members and row is None:
        return fail("not a member of the etcd cluster", f"Let it join: {remedy.add(name)}", node=name)
    if row is not None and not row.name:
        hint = f"Finish adding it: {remedy.add(name)}"
        return fail("added to the cluster, but never started", hint, node=name)
    if status.error:
        return _silent(snapshot, name, status.error)
    if status.learner or (row is not None and row.learner):
        hint = f"Promote it when it has caught up: {remedy.add(name)}"
        return warn("a learner: it follows and has no vote yet", hint, node=name)
    if not status.leader or status.linearizable:
        why = (
            "it knows of no leader" if not status.leader else f"a read through the leader failed: {status.linearizable}"
        )
        return fail(why, "Look at the other members first; this one waits for a majority.", node=name)
    return ok(f"voter, {'leader' if leader(snapshot) == name else 'follower'}", node=name)


def _silent(snapshot: Snapshot, name: str, why: str) -> Verdict:
    """Tell a member that is down from one that only cpkit cannot reach: its peers' view decides."""
    if url := snapshot.plan.external_etcd.get(name):
        level = fail if any(node.host for node in snapshot.control_plane.values()) else unknown
        return level(f"{url} does not answer the control plane: {why}", etcd_hint(snapshot), node=name)
    dials = [
        node.host.peers[f"{name}:2380"]
        for node in snapshot.control_plane.values()
        if node.host and f"{name}:2380" in node.host.peers
    ]
    host, remedy = snapshot.nodes[name].host, remedies(snapshot)
    hint = f"On {name}: {remedy.logs('etcd')}"
    if host and host.etcd_data is False:
        lost = f"Is its disk mounted? If it is lost: {remedy.replace(name)}"
        return fail("etcd's data is gone, and without it etcd does not start", lost, node=name)
    if host and host.etcd_lost_address:
        moved = f"Give it back. Or write the new one into the inventory, and then: {remedy.replace(name)}"
        why = f"etcd is to listen on {host.etcd_lost_address}, an address that the machine no longer has"
        return fail(why, moved if membership(snapshot).has_quorum else MOVED, node=name)
    if host and host.etcd_forgot:
        why = "etcd's data is older than what it had confirmed, as after a return to a snapshot of the machine"
        return fail(why, f"Have it copied from the others: {remedy.replace(name, abandon_data=True)}", node=name)
    unit = host.units.get("etcd") if host else None
    if unit and (unit.state, unit.sub) == ("activating", "start"):
        why = "etcd is starting: it copies its data from the others, or waits for a majority"
        return fail(why, f"It copies as long as its folder `member/snap` grows. {hint}", node=name)
    if unit and not unit.running:
        return fail(f"etcd is {unit.state}", hint, node=name)
    if host or (dials and all(dials)):
        return fail(f"does not answer: {why}" if host else "does not answer its peers", hint, node=name)
    return unknown(f"cannot be reached: {why}", snapshot.nodes[name].hint or hint, node=name)


@check("etcd.leader", gate=("before", "after"))
def one_leader(snapshot: Snapshot) -> Iterator[Verdict]:
    """All members name the same leader."""
    chosen = leader(snapshot)
    views = {name: status.leader for name, status in snapshot.etcd.statuses.items() if not status.error}
    if not views:
        yield unknown(
            "no member answers, so the leader is unknown", "Bring the nodes back, or look at the reasons below."
        )
        return
    if not chosen:
        yield fail("no member knows of a leader", "A majority of voters must be able to reach each other on port 2380.")
        return
    most = most_common(views.values())
    for name, view in views.items():
        if view != most:
            text = f"names {view or 'no member'} as leader, the others name {chosen}"
            yield fail(text, f"Check that {name} reaches the other nodes on port 2380.", node=name)
    yield ok(f"{chosen} leads")


@check("etcd.term", gate=("before", "after"))
def steady_term(snapshot: Snapshot) -> Iterator[Verdict]:
    """The raft term is the same on all members and did not move between two readings."""
    terms = {term for status in snapshot.etcd.statuses.values() for term in status.terms}
    if not terms:
        yield unknown("no member reported its term", "Bring the nodes back, or look at the reasons below.")
    elif len(terms) > 1:
        text = f"the term moved between {min(terms)} and {max(terms)}: an election is going on"
        yield warn(text, "If it continues: look at disk latency (node.fsync) and the network between the nodes.")
    else:
        yield ok(f"term {terms.pop()}, steady")


@member_check("etcd.lag", gate=("before", "after"))
def lag(member: MemberSeen) -> Iterator[Verdict]:
    """Every member has applied what the cluster has committed."""
    top = max(status.index for status in member.snapshot.etcd.statuses.values())
    behind = max(0, top - member.status.applied)
    hint = f"It should catch up by itself; if not, look at the disk and network of {member.name}."
    if behind > CATCH_UP:
        yield fail(f"{behind} log entries behind", hint)
    elif behind > NOTABLE_LAG:
        yield warn(f"{behind} log entries behind", hint)
    else:
        yield ok("caught up")


MIB = 1 << 20
NEARLY_FULL, FULL = 0.80, 0.95  # of the quota


def worth_defragmenting(status: MemberStatus, quota: int) -> bool:
    """Whether a good part of the file is free pages, or only these keep it near its quota."""
    free = status.db_size - status.db_in_use
    return free >= max(100 * MIB, 0.45 * status.db_size) or status.db_size >= FULL * quota > status.db_in_use


@member_check("etcd.alarms", gate=("before", "after"))
def alarms(member: MemberSeen) -> Iterator[Verdict]:
    """No member has raised an alarm."""
    hints = {
        "NOSPACE": "etcd refuses writes. Bring it back: cpkit etcd recover-space",
        "CORRUPT": "Its data differs from the others': stop its etcd, then: "
        f"{remedies(member.snapshot).replace('NODE', abandon_data=True)}\n"
        "  Then: cpkit etcd alarms --disarm",
    }
    for alarm in member.status.alarms:
        yield fail(f"alarm {alarm}", hints.get(alarm, "See: cpkit etcd alarms"), about=alarm)
    if not member.status.alarms:
        yield ok("no alarm")


@member_check("etcd.size")
def size(member: MemberSeen) -> Iterator[Verdict]:
    """The database is well below its quota."""
    quota = member.status.quota or member.snapshot.plan.quota
    used, file = member.status.db_in_use / quota, member.status.db_size / quota
    setting = remedies(member.snapshot).quota
    text = f"{member.status.db_in_use / MIB:.1f} MiB in use, {used:.0%} of the quota of {quota / MIB:.0f} MiB"
    if file >= FULL > used:  # etcd compares the file's size, free pages included
        yield fail(f"the file has {file:.0%} of the quota, with {text}", "Free the rest of it: cpkit etcd defrag")
    elif used >= FULL:
        yield fail(text, f"Delete what is not needed or raise {setting} before etcd stops taking writes.")
    elif used >= NEARLY_FULL:
        yield warn(text, "Find out what grows (etcdctl get --prefix --keys-only /registry) or raise the quota.")
    else:
        yield ok(text)


@member_check("etcd.fragmentation")
def fragmentation(member: MemberSeen) -> Iterator[Verdict]:
    """Most of the database file is in use."""
    status = member.status
    part = status.db_in_use / status.db_size if status.db_size else 1.0
    text = f"{part:.0%} of {status.db_size / MIB:.1f} MiB in use"
    if worth_defragmenting(status, status.quota or member.snapshot.plan.quota):
        yield warn(text, "Defragment one member at a time, the leader last: cpkit etcd defrag")
    else:
        yield ok(text)


@check("etcd.hash", gate=("before",))
def same_keys(snapshot: Snapshot) -> Iterator[Verdict]:
    """All members hold the same keys: their hashes at one revision are equal."""
    hashes = {n: (s.compacted, s.hash) for n, s in snapshot.etcd.statuses.items() if s.hash is not None}
    large = [name for name, status in snapshot.etcd.statuses.items() if status.db_size > LARGEST_HASHED]
    late = [name for name, status in snapshot.etcd.statuses.items() if status.hash_late]
    silent = [name for name in snapshot.plan.members if name not in {*hashes, *large, *late}]
    for compacted in sorted({compacted for compacted, _ in hashes.values()}):
        # Hashes of different compaction points cover different keys and cannot be compared.
        group = {name: value for name, (at, value) in hashes.items() if at == compacted}
        most = most_common(group.values())
        for name in (name for name, value in group.items() if value != most):
            text = f"its keys differ from the others' at revision {snapshot.etcd.revision}"
            yield fail(
                text,
                "Do not restart it. Save a snapshot, stop its etcd, then: "
                f"{remedies(snapshot).replace(name, abandon_data=True)}",
                node=name,
            )
    for name in silent:
        yield why_silent(snapshot, name, "it could not be hashed")
    for name in late:  # as with large ones, etcd's own check must do, or a slow machine could never be upgraded
        hint = "etcd compares them after each compaction. Is the machine slow, or busy? See node.fsync."
        yield warn("its keys were not compared: it took too long to hash them", hint, node=name)
    if large:
        size = f"{LARGEST_HASHED >> 20} MiB"
        yield ok(f"not compared, as databases of more than {size} are left to etcd's own check after each compaction")
    if hashes and len({compacted for compacted, _ in hashes.values()}) > 1:
        yield unknown("a compaction ran between the hashes", "Ask again.")
    elif len(hashes) > 1 and len(set(hashes.values())) == 1:
        yield ok(f"{len(hashes)} members equal at revision {snapshot.etcd.revision}")
    elif len(snapshot.plan.members) == 1 and hashes:
        yield ok("one member, nothing to compare")


@check("etcd.version")
def version(snapshot: Snapshot) -> Iterator[Verdict]:
    """All members run one version, the one the inventory asks for."""
    versions = {name: status.version for name, status in snapshot.etcd.statuses.items() if status.version}
    for name in snapshot.plan.members:
        if name not in versions:
            yield why_silent(snapshot, name, "it reported no version")
        elif versions[name] != snapshot.plan.etcd:
            text = f"runs etcd {versions[name]}, the inventory asks for {snapshot.plan.etcd}"
            yield warn(text, "Finish the upgrade, or set cluster_etcd_version to the running version.", node=name)
    if versions and set(versions.values()) == {snapshot.plan.etcd}:
        yield ok(f"etcd {snapshot.plan.etcd}")
