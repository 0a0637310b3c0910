"""Defragment and compact etcd, move its leader, and clear alarms."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from time import monotonic

from cpkit.change.frame import open_change
from cpkit.change.members import Handover, MemberAccess, hand_over_leadership, members_over_ssh
from cpkit.errors import CpkitError, Interrupted, Refused, Unreachable
from cpkit.etcd.client import Alarm, EtcdError, EtcdRefused
from cpkit.health.checks import Finding, judge, raise_blocking, wait_until_healthy
from cpkit.health.etcd import MIB
from cpkit.health.maintenance import (
    Candidate,
    candidates,
    compaction,
    leader_last,
    members_at_quota,
    next_leader,
    obstacles,
    refuse_as_leader,
    why_not_back,
)
from cpkit.health.quorum import leader, membership
from cpkit.inventory.cluster import Cluster
from cpkit.runs.cluster_lock import require_unlocked
from cpkit.runs.run import Confirm, Listener, Run, Step, open_run, step_reporter
from cpkit.snapshot.model import Snapshot
from cpkit.text import join
from cpkit.waiting import scaled


@dataclass(frozen=True)
class EtcdChange:
    """An etcd maintenance run in progress."""

    members: MemberAccess
    run: Run
    step: Step


@contextmanager
def etcd_change(cluster: Cluster, operation: str, listener: Listener, *, dry_run: bool = False) -> Iterator[EtcdChange]:
    """Open a run that changes etcd through its API only, holding the cluster lock on the reachable nodes."""
    with ExitStack() as stack:
        if cluster.layout.managed:
            servers = ",".join(require_unlocked(cluster))
            plays = stack.enter_context(open_change(cluster, operation, listener))
            stack.enter_context(plays.locked(servers, check=dry_run))
            run = plays.run
        else:  # cpkit writes nothing to these hosts, so it takes only the local lock
            run = stack.enter_context(open_run(cluster.name, operation))
        try:
            yield EtcdChange(members_over_ssh(cluster), run, step_reporter(run, listener))
        except KeyboardInterrupt:  # Interrupted releases the lock, which is safe because etcd calls are never half done
            hint = f"Run the same command again to resume.\n  Journal: {run.directory}"
            raise Interrupted("interrupted", hint=hint) from None


COMPACT_TIMEOUT = 600.0  # seconds for one member


@dataclass(frozen=True)
class RaisedAlarm:
    """An active alarm. `node` is the member ID if the member is not in the inventory."""

    node: str
    kind: str
    member: str


@dataclass(frozen=True)
class Compaction:
    """The result of a compaction. `revision` is 0 if none was needed. Unreachable members compact later."""

    revision: int
    members: tuple[str, ...]
    seconds: float


def move_leader(members: MemberAccess, to: str) -> Handover:
    """Move leadership to a voting member that has caught up."""
    snapshot = members.look()
    refuse_as_leader(snapshot, to)
    return hand_over_leadership(members, snapshot, to)


def compact_history(members: MemberAccess, *, revision: int | None = None, keep: int = 0) -> Compaction:
    """Compact the history before a revision, and wait for every reachable member to finish."""
    snapshot = members.look()
    require_quorum(snapshot)
    at = compaction(snapshot, revision=revision, keep=keep)
    return compact_at(members, snapshot, at) if at else Compaction(0, (), 0.0)


def compact_at(members: MemberAccess, snapshot: Snapshot, revision: int) -> Compaction:
    """Compact at a revision, and wait for every reachable member to finish.

    The call waits only for the member that receives it. The other members reject the same call as already compacted,
    but not until they have finished too.
    """
    began = monotonic()
    reachable = tuple(name for name, status in snapshot.etcd.statuses.items() if not status.error)
    for name in reachable:
        with members.open(name) as client:
            try:
                client.compact(revision, timeout=COMPACT_TIMEOUT)
            except EtcdRefused as error:
                if "compacted" not in error.message:
                    raise
    return Compaction(revision, reachable, monotonic() - began)


def read_alarms(members: MemberAccess, snapshot: Snapshot) -> tuple[RaisedAlarm, ...]:
    """List the cluster's alarms. Without quorum, list those that each member reports for itself."""
    ids = {status.id: name for name, status in snapshot.etcd.statuses.items() if status.id}
    for name in _serving_members(snapshot):
        try:
            with members.open(name) as client:
                listed = client.alarms()
        except EtcdError:
            continue
        return tuple(RaisedAlarm(ids.get(alarm.member, alarm.member), alarm.kind, alarm.member) for alarm in listed)
    alarmed = ((name, status) for name, status in snapshot.etcd.statuses.items() if status.alarms)
    return tuple(RaisedAlarm(name, kind, status.id) for name, status in alarmed for kind in status.alarms)


def disarm_alarms(members: MemberAccess) -> tuple[RaisedAlarm, ...]:
    """Disarm all alarms, but refuse if the cause of one remains."""
    snapshot = members.look()
    require_quorum(snapshot)
    raised = read_alarms(members, snapshot)
    _refuse_lasting_alarms(snapshot, raised)
    for name in _serving_members(snapshot)[:1]:
        with members.open(name) as client:
            for alarm in raised:
                client.disarm(Alarm(alarm.member, alarm.kind))
    return raised


def require_quorum(snapshot: Snapshot) -> None:
    """Raise an error unless etcd has quorum."""
    if membership(snapshot).has_quorum or _serving_members(snapshot):
        return
    reachable = any(not status.error for status in snapshot.etcd.statuses.values())
    kind = Refused if reachable else Unreachable
    raise kind(membership(snapshot).words(), hint="This operation needs etcd quorum. See: cpkit health")


def _refuse_lasting_alarms(snapshot: Snapshot, raised: tuple[RaisedAlarm, ...]) -> None:
    kinds = {alarm.kind for alarm in raised}
    if "NOSPACE" in kinds and (names := members_at_quota(snapshot)):
        raise Refused(
            "the database is still close to its quota, so the alarm would soon be raised again",
            node=names[0],
            hint="Free space and disarm the alarm with: cpkit etcd recover-space",
        )
    different = [finding for finding in judge(snapshot, ("etcd.hash",)) if finding.blocks]
    if "CORRUPT" in kinds and different:
        raise Refused(different[0].text, node=different[0].node, hint=different[0].hint)


def _serving_members(snapshot: Snapshot) -> tuple[str, ...]:
    """List the members where a linearizable read succeeded."""
    return tuple(name for name, status in snapshot.etcd.statuses.items() if not (status.error or status.linearizable))


BACK_TIMEOUT = 60.0  # seconds for a member to be healthy again
GATE_TIMEOUT = 20.0  # seconds to wait until the next member can safely go down
START, RATE = 30.0, 5 * MIB  # the defragmentation timeout is START seconds, plus one for every RATE bytes


@dataclass(frozen=True)
class DefragOptions:
    """The options for a defragmentation."""

    force: bool = False
    only: frozenset[str] = frozenset()
    nospace: bool = False  # the NOSPACE alarm is active; see obstacles()


@dataclass(frozen=True)
class Defragmented:
    """A member's database size before and after defragmentation."""

    node: str
    before: int
    after: int
    seconds: float


@dataclass(frozen=True)
class DefragPlan:
    """The members in order, and the findings that block the defragmentation of each."""

    candidates: tuple[Candidate, ...]
    obstacles: dict[str, tuple[Finding, ...]]

    @property
    def wanted(self) -> tuple[str, ...]:
        """The members to defragment."""
        return tuple(member.node for member in self.candidates if member.wanted)

    @property
    def findings(self) -> tuple[Finding, ...]:
        """All findings that block the plan."""
        return tuple(finding for findings in self.obstacles.values() for finding in findings)

    def words(self) -> str:
        """Format the plan, with one line per member."""
        width = max((len(member.node) for member in self.candidates), default=0)
        lines = [f"This defragments {join(self.wanted)}, one at a time:" if self.wanted else "Nothing to do:"]
        for member in self.candidates:
            mark = "+" if member.wanted else "="
            lines.append(f"  {mark} {member.node:{width}}  {member.size / MIB:8.1f} MiB  {member.reason}")
            lines += [f"      {finding.level} {finding.text}" for finding in self.obstacles.get(member.node, ())]
        return "\n".join(lines)


def plan_defragmentation(snapshot: Snapshot, options: DefragOptions) -> DefragPlan:
    """Select the members to defragment, and check that each can safely go down."""
    members = candidates(snapshot, force=options.force, only=options.only)
    wanted = (member.node for member in members if member.wanted)
    blocking = {node: obstacles(snapshot, node, nospace=options.nospace) for node in wanted}
    return DefragPlan(members, {node: findings for node, findings in blocking.items() if findings})


def defragment_members(
    members: MemberAccess, planned: DefragPlan, options: DefragOptions, listener: Listener
) -> tuple[Defragmented, ...]:
    """Defragment one member at a time. Stop at the first that cannot safely go down or does not recover."""
    todo, done = list(planned.wanted), []

    def before(snapshot: Snapshot) -> tuple[Finding, ...]:
        return obstacles(snapshot, leader_last(snapshot, todo)[0], nospace=options.nospace)

    while todo:
        snapshot, findings = wait_until_healthy(members.look, before, deadline=GATE_TIMEOUT, show=listener.status)
        node = leader_last(snapshot, todo)[0]
        hint = "No other member was changed. Run the same command again."
        raise_blocking(findings, f"{node} cannot be defragmented now", hint)
        if leader(snapshot) == node and (to := next_leader(snapshot, node)):
            listener.status(f"moving leadership from {node} to {to}")
            moved = hand_over_leadership(members, snapshot, to)
            listener.say(f"leadership moved from {moved.before} to {moved.after}")
        done.append(_defragment_one(members, snapshot, node, options, listener))
        after = partial(why_not_back, node=node, nospace=options.nospace)
        _, findings = wait_until_healthy(members.look, after, deadline=BACK_TIMEOUT, show=listener.status)
        text = f"{node} did not become healthy within {scaled(BACK_TIMEOUT):.0f} s"
        raise_blocking(findings, text, "No other member was changed. See: cpkit health")
        todo.remove(node)
    return tuple(done)


def _defragment_one(
    members: MemberAccess, snapshot: Snapshot, node: str, options: DefragOptions, listener: Listener
) -> Defragmented:
    began = monotonic()
    size = snapshot.etcd.statuses[node].db_size
    listener.status(f"{node}: {size / MIB:.1f} MiB")
    # A single API server is better slow than stopped, and during a NOSPACE alarm all writes fail anyway.
    drain = len(snapshot.plan.control_plane) > 1 and not options.nospace
    members.defragment(node, START + size / RATE, drain)
    with members.open(node) as client:
        new_size = client.status().db_size
    seconds = monotonic() - began
    listener.say(f"{node}: {size / MIB:.1f} MiB before, {new_size / MIB:.1f} MiB after, {seconds:.1f} s")
    return Defragmented(node, size, new_size, seconds)


def refuse_obstacles(planned: DefragPlan) -> None:
    """Raise an error if any finding blocks the plan."""
    for node in planned.obstacles:
        raise_blocking(planned.obstacles[node], f"{node} cannot be defragmented now", "Nothing was changed.")


PROOF_KEY = b"cpkit/proof-of-write"
DISARM_TIMEOUT = 20.0  # seconds for all members to stop reporting the alarm
# etcd still accepts deletes, but the API server must first update a Pod or an object with finalizers.
RAISE_QUOTA = (
    "Delete objects that you do not need, then run the same command again. During the alarm, Pods and objects with\n"
    "  finalizers cannot be deleted, but Events, ConfigMaps, Secrets and most others can:\n"
    "    kubectl delete events --all --all-namespaces\n"
    "  Once the alarm is cleared, you can raise etcd_quota_backend_bytes and run: cpkit reconfigure"
)


@dataclass(frozen=True)
class SpaceRecovery:
    """The result of `recover_space`."""

    raised: tuple[RaisedAlarm, ...]
    compacted: int
    done: tuple[Defragmented, ...]
    written: int  # the revision of the test write


def recover_space(
    members: MemberAccess, listener: Listener, step: Step, *, confirm: Confirm, dry_run: bool = False
) -> SpaceRecovery:
    """Compact to the latest revision, defragment one member at a time, disarm the alarm, and test a write.

    Without a NOSPACE alarm, only the write is tested.
    """
    with step("Read the status of the etcd members"):
        snapshot = members.look()
        require_quorum(snapshot)
        raised = read_alarms(members, snapshot)
        _refuse_corrupt(raised)
    options = DefragOptions(force=True, nospace=True)
    planned = plan_defragmentation(snapshot, options)
    if dry_run:
        listener.say(_format_space_plan(snapshot, raised, planned))
    refuse_obstacles(planned)
    if dry_run:
        return SpaceRecovery(raised, 0, (), 0)
    if not any(alarm.kind == "NOSPACE" for alarm in raised):
        with step("Test a write"):
            return SpaceRecovery(raised, 0, (), _prove_write(members))
    confirm(_format_space_plan(snapshot, raised, planned))
    with step("Compact"):
        at = max(status.revision for status in snapshot.etcd.statuses.values())
        compact_at(members, snapshot, at)
        listener.say(f"compacted the history before revision {at}")
    with step("Defragment"):
        done = defragment_members(members, planned, options, listener)
    with step("Disarm the alarm"):
        _await_disarm(members, listener)
    with step("Test a write"):
        written = _prove_write(members)
        listener.say(f"test write succeeded at revision {written}")
    return SpaceRecovery(raised, at, done, written)


def _format_space_plan(snapshot: Snapshot, raised: tuple[RaisedAlarm, ...], planned: DefragPlan) -> str:
    listed = ", ".join(f"{alarm.kind} on {alarm.node}" for alarm in raised) or "none"
    newest = max((status.revision for status in snapshot.etcd.statuses.values()), default=0)
    return (
        f"Alarms: {listed}\nThis compacts the history before revision {newest}. "
        f"Clients that watch older revisions must relist.\n{planned.words()}"
    )


def _refuse_corrupt(raised: tuple[RaisedAlarm, ...]) -> None:
    corrupt = [alarm.node for alarm in raised if alarm.kind == "CORRUPT"]
    if corrupt:
        raise Refused(
            f"{join(corrupt)} raised a CORRUPT alarm, which must be fixed first",
            hint="A compaction would destroy the evidence. See: cpkit health",
        )


def _await_disarm(members: MemberAccess, listener: Listener) -> None:
    snapshot = members.look()
    names = members_at_quota(snapshot)
    if names:
        status = snapshot.etcd.statuses[names[0]]
        size, quota = status.db_size / MIB, (status.quota or snapshot.plan.quota) / MIB
        raise Refused(
            f"live data takes {size:.1f} MiB of the {quota:.0f} MiB quota, so the alarm would soon be raised again",
            node=names[0],
            hint=RAISE_QUOTA,
        )
    with members.open(leader(snapshot)) as client:
        # List the alarms again: every member raises its own when its database reaches the quota.
        for alarm in client.alarms():
            if alarm.kind == "NOSPACE":
                client.disarm(alarm)

    def active_alarms(snapshot: Snapshot) -> tuple[Finding, ...]:
        alarmed = [name for name, status in snapshot.etcd.statuses.items() if "NOSPACE" in status.alarms]
        return tuple(Finding("etcd.alarms", name, "fail", "alarm NOSPACE") for name in alarmed)

    _, active = wait_until_healthy(members.look, active_alarms, deadline=DISARM_TIMEOUT, show=listener.status)
    if active:
        raise CpkitError("the NOSPACE alarm was raised again", node=active[0].node, hint=RAISE_QUOTA)


def _prove_write(members: MemberAccess) -> int:
    with members.open(leader(members.look())) as client:
        return client.prove_write(PROOF_KEY)
