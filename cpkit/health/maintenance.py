"""Decide whether an etcd member can be defragmented, compacted, or made the leader."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from cpkit.errors import Refused, Unreachable, UsageError, require_known
from cpkit.etcd.client import MemberStatus
from cpkit.health.checks import Finding, etcd_hint, judge
from cpkit.health.etcd import CATCH_UP, FULL, MIB, worth_defragmenting
from cpkit.health.gate import gate_after, gate_before
from cpkit.health.quorum import State, leader, membership
from cpkit.snapshot.model import Snapshot

SLACK, SPARE = 1.25, 32 * MIB  # the copy's pages are not completely full, and the file grows in steps
ETCD_CHECKS = ("etcd.quorum", "etcd.members", "etcd.leader", "etcd.lag", "etcd.hash", "etcd.alarms")


@dataclass(frozen=True)
class Candidate:
    """A member, and whether it is worth defragmenting."""

    node: str
    size: int
    in_use: int
    wanted: bool
    reason: str


def candidates(snapshot: Snapshot, *, force: bool = False, only: Collection[str] = ()) -> tuple[Candidate, ...]:
    """List the members in the order they would be defragmented."""
    require_known(only, snapshot.plan.members, _a_member(snapshot))
    names = leader_last(snapshot, only or snapshot.plan.members)
    return tuple(_candidate(snapshot, name, force=force) for name in names)


def _a_member(snapshot: Snapshot) -> str:
    return "an etcd member" if snapshot.plan.external_etcd else "a control-plane node"


def leader_last(snapshot: Snapshot, names: Collection[str]) -> tuple[str, ...]:
    """Order members for a rolling change: learners first, the leader last."""
    leads = leader(snapshot)

    def rank(name: str) -> tuple[bool, bool, str]:
        return name == leads, not snapshot.etcd.status(name).learner, name

    return tuple(sorted(names, key=rank))


def _candidate(snapshot: Snapshot, name: str, *, force: bool) -> Candidate:
    status = snapshot.etcd.status(name)
    if status.error:
        # Keep it in the plan, so that the gate refuses the run instead of skipping the member.
        return Candidate(name, 0, 0, wanted=True, reason=f"unreachable: {status.error}")
    size, in_use = status.db_size, status.db_in_use
    part, free = (in_use / size if size else 1.0), max(0, size - in_use)
    text = f"{part:.0%} in use, {free / MIB:.1f} MiB reclaimable"
    wanted = force or worth_defragmenting(status, status.quota or snapshot.plan.quota)
    if wanted and snapshot.plan.external_etcd:
        text += "; make sure that its disk has room for a copy"
    return Candidate(name, size, in_use, wanted, text if wanted else f"{text}: skipped")


def room(snapshot: Snapshot, node: str) -> Finding:
    """Check the node's free disk space. Defragmentation writes a copy before it deletes the old file."""
    if snapshot.plan.external_etcd:
        return Finding("etcd.disk", node, "warn", "cannot check disk space on an external etcd member", "On it: df")
    status, host = snapshot.etcd.status(node), snapshot.nodes[node].host
    disk = host.disk if host else None
    if status.error or disk is None:
        why = (host.missing.get("disk", "") if host else snapshot.nodes[node].error) or "the member is not responding"
        return Finding("etcd.disk", node, "unknown", f"free disk space is unknown: {why}", etcd_hint(snapshot))
    needed = int(status.db_in_use * SLACK) + SPARE
    text = f"{disk.free / MIB:.0f} MiB free in {disk.path}; defragmentation needs {needed / MIB:.0f} MiB"
    if disk.free < needed:
        return Finding("etcd.disk", node, "fail", text, f"Free up disk space for {disk.path} first.")
    return Finding("etcd.disk", node, "ok", text)


def obstacles(snapshot: Snapshot, node: str, *, nospace: bool = False) -> tuple[Finding, ...]:
    """Return the findings that prevent a member from being stopped now.

    During a NOSPACE alarm, every component that writes is unhealthy. With `nospace`, only etcd is checked, and that
    alarm is ignored. Quorum is always required.
    """
    findings = _nospace_before(snapshot, node) if nospace else gate_before(snapshot, node)
    return tuple(finding for finding in (*findings, room(snapshot, node)) if finding.blocks)


def _nospace_before(snapshot: Snapshot, node: str) -> tuple[Finding, ...]:
    members = membership(snapshot)
    alone = [member.name for member in members.voters] == [node]
    floor: tuple[Finding, ...] = ()
    if not alone and not members.may_stop(node):
        text = f"etcd would not have quorum without {node}"
        floor = (Finding("gate.floor", node, "fail", text, "Bring the other members back first."),)
    return floor + _but_nospace(finding for finding in judge(snapshot, ETCD_CHECKS) if finding.node != node)


def why_not_back(snapshot: Snapshot, node: str, *, nospace: bool = False) -> tuple[Finding, ...]:
    """Return the findings that show that a member has not recovered yet."""
    if not nospace:
        return tuple(finding for finding in gate_after(snapshot, node) if finding.blocks)
    findings = judge(snapshot, ETCD_CHECKS)
    return tuple(finding for finding in _but_nospace(findings) if finding.blocks and finding.node in {"", node})


def _but_nospace(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    return tuple(finding for finding in findings if finding.about != "NOSPACE")


def members_at_quota(snapshot: Snapshot) -> tuple[str, ...]:
    """List the members whose database is at or near its quota."""
    quotas = {name: status.quota or snapshot.plan.quota for name, status in snapshot.etcd.statuses.items()}
    return tuple(name for name, status in snapshot.etcd.statuses.items() if status.db_size >= FULL * quotas[name])


def refuse_as_leader(snapshot: Snapshot, node: str) -> None:
    """Raise unless the member can become the leader. It must be a reachable voter that has caught up."""
    require_known([node], snapshot.plan.members, _a_member(snapshot))
    members = membership(snapshot)
    if not members.leader:
        raise Refused("etcd has no leader", hint="See: cpkit health")
    status = snapshot.etcd.status(node)
    if status.error:
        raise Unreachable(f"etcd is not responding: {status.error}", hint=etcd_hint(snapshot), node=node)
    state = next((member.state for member in members.members if member.name == node), None)
    if state is None:
        raise Refused("not a member of the etcd cluster", hint="See: cpkit etcd members", node=node)
    if status.learner or state is State.LEARNER:
        raise Refused(
            "a learner cannot become the leader",
            hint=f"Promote it first: {snapshot.layout.remedies.add(node)}",
            node=node,
        )
    behind = _behind(snapshot, status)
    if state is not State.HEALTHY or behind > CATCH_UP:
        why = f"is {behind} Raft log entries behind" if behind > CATCH_UP else "is unhealthy"
        raise Refused(f"the member {why} and cannot become the leader", hint="See: cpkit health", node=node)


def next_leader(snapshot: Snapshot, leaving: str) -> str:
    """Choose the member that takes over leadership from `leaving`, or return "" if none can."""
    healthy = [member.name for member in membership(snapshot).healthy if member.name != leaving]
    statuses = {name: snapshot.etcd.statuses[name] for name in healthy if name in snapshot.etcd.statuses}
    eligible = [name for name, status in statuses.items() if _behind(snapshot, status) <= CATCH_UP]
    return min(eligible, key=lambda name: (_behind(snapshot, statuses[name]), name), default="")


def _behind(snapshot: Snapshot, status: MemberStatus) -> int:
    return max(0, max(other.index for other in snapshot.etcd.statuses.values()) - status.applied)


def compaction(snapshot: Snapshot, *, revision: int | None, keep: int) -> int:
    """Return the revision to compact at: `revision`, or else the newest minus `keep`. 0 means already done."""
    current = max((status.revision for status in snapshot.etcd.statuses.values()), default=0)
    compacted = max((status.compacted for status in snapshot.etcd.statuses.values()), default=0)
    wanted = current - keep if revision is None else revision
    if wanted > current:
        raise UsageError(f"revision {wanted} does not exist yet; the current revision is {current}")
    return wanted if wanted > max(0, compacted) else 0
