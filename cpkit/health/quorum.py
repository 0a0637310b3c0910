"""Quorum arithmetic: how many failures etcd tolerates, and how members join and leave."""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from shlex import quote

from cpkit.errors import Refused, Unreachable, UsageError
from cpkit.etcd.client import MemberRow, MemberStatus
from cpkit.health.checks import most_common
from cpkit.snapshot.model import ETCD_CLIENTS, Snapshot
from cpkit.text import join, plural


class State(StrEnum):
    """The state of an etcd member."""

    HEALTHY = "healthy"
    SICK = "unhealthy"  # it responds but cannot serve requests
    SILENT = "unreachable"
    LEARNER = "learner"  # it replicates the log but does not vote


RANK = {State.SILENT: 0, State.SICK: 1, State.LEARNER: 2, State.HEALTHY: 3}  # from least to most useful


@dataclass(frozen=True)
class Member:
    """An etcd member, named after its node."""

    name: str
    state: State


@dataclass(frozen=True)
class Membership:
    """The members of an etcd cluster, and its leader ("" if unknown)."""

    members: tuple[Member, ...]
    leader: str = ""

    @cached_property
    def voters(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if member.state is not State.LEARNER)

    @cached_property
    def healthy(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if member.state is State.HEALTHY)

    @cached_property
    def quorum(self) -> int:
        """The number of healthy voters that etcd needs to accept writes."""
        return len(self.voters) // 2 + 1

    @property
    def has_quorum(self) -> bool:
        return len(self.healthy) >= self.quorum

    @property
    def fault_tolerance(self) -> int:
        """How many more healthy voters may fail without losing quorum."""
        return max(0, len(self.healthy) - self.quorum)

    def may_stop(self, name: str) -> bool:
        """Whether the healthy voters other than this member still form a quorum of all voters."""
        return len(self._serving) - self._serving.count(name) >= self.quorum

    @cached_property
    def _serving(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.healthy)

    @cached_property
    def stoppable(self) -> tuple[str, ...]:
        """The members that are safe to stop now, the least useful first and the leader last."""
        names = [member for member in self.members if self.may_stop(member.name)]
        names.sort(key=lambda member: (member.name == self.leader, RANK[member.state], member.name))
        return tuple(member.name for member in names)

    @property
    def tolerance(self) -> str:
        spare = self.fault_tolerance
        return f"tolerates {spare} {plural('failure', spare)}" if spare else "tolerates no failure"

    def words(self, stoppable: tuple[str, ...] | None = None) -> str:
        """Summarize the fault tolerance in one line. `stoppable` limits which members it suggests stopping."""
        voters, healthy = len(self.voters), len(self.healthy)
        count = f"{voters} {plural('voter', voters)}, {healthy} healthy"
        if not self.has_quorum:
            return f"no quorum: {count}, {self.quorum} needed{self._absent()}"
        offered = self.stoppable if stoppable is None else stoppable
        safe = f"safe to take down: {offered[0]}" if offered and not self._absent() else "none is safe to take down"
        return f"{count}: {self.tolerance}{self._absent()}; {safe}"

    def _absent(self) -> str:
        parts = [
            f"{join(member.name for member in self.members if member.state is state)} {state.value}"
            for state in (State.SILENT, State.SICK)
            if any(member.state is state for member in self.members)
        ]
        return f" ({'; '.join(parts)})" if parts else ""


def membership(snapshot: Snapshot) -> Membership:
    """Return the members and their states. An unknown or unstarted member counts as an unreachable voter."""
    rows = snapshot.etcd.members
    if not rows:
        states = {name: snapshot.etcd.statuses.get(name) for name in snapshot.plan.members}
        return Membership(tuple(Member(name, _state(status)) for name, status in states.items()), leader(snapshot))
    return Membership(tuple(_member(snapshot, row) for row in rows), leader(snapshot))


def leader(snapshot: Snapshot) -> str:
    """Return the node that most members report as the leader, or "" if they report none."""
    votes = [status.leader for status in snapshot.etcd.statuses.values() if status.leader]
    if not votes:
        return ""
    chosen = most_common(votes)
    by_id = (name for name, status in snapshot.etcd.statuses.items() if status.id == chosen)
    by_row = (snapshot.member_node(row) or row.name for row in snapshot.etcd.members if row.id == chosen)
    return next(by_id, "") or next(by_row, "")


def _member(snapshot: Snapshot, row: MemberRow) -> Member:
    node = snapshot.member_node(row)
    name = node or row.name or f"unstarted member {row.id}"
    if row.learner:
        return Member(name, State.LEARNER)
    return Member(name, _state(snapshot.etcd.statuses.get(node)))


def _state(status: MemberStatus | None) -> State:
    if status is None or status.error:
        return State.SILENT
    if status.learner:
        return State.LEARNER
    return State.HEALTHY if status.leader and not status.linearizable else State.SICK


MOST = 7  # voters; with more, etcd slows down


@dataclass(frozen=True)
class MembershipStage:
    """The membership after one step of a change."""

    what: str
    members: Membership
    node: str = ""  # the node whose member leaves or joins

    @property
    def words(self) -> str:
        voters, healthy = len(self.members.voters), len(self.members.healthy)
        count = f"{voters} {plural('voter', voters)}, {healthy} healthy"
        return f"{count}, quorum {self.members.quorum}: {self.members.tolerance}"


def without_member(members: Membership, name: str) -> Membership:
    """Return the membership after a member is removed."""
    left = tuple(member for member in members.members if member.name != name)
    return Membership(left, "" if members.leader == name else members.leader)


def with_member(members: Membership, name: str, state: State = State.HEALTHY) -> Membership:
    """Return the membership after a member is added or a learner is promoted."""
    return Membership((*without_member(members, name).members, Member(name, state)), members.leader)


def leaving(members: Membership, names: Sequence[str]) -> tuple[MembershipStage, ...]:
    """Plan the removal of these members one at a time. Raise Refused if it could lose quorum.

    Unhealthy members go first, because they raise the quorum without contributing to it. The leader goes last.
    """
    present = [member for member in members.members if member.name in names]
    _refuse_to_leave_together(members, present)
    order = sorted(present, key=lambda member: (member.state is State.HEALTHY, member.name == members.leader))
    stages = [MembershipStage("now", members)]
    for member in order:
        _refuse_without_quorum(stages[-1].members)
        left = without_member(stages[-1].members, member.name)
        if not left.voters:
            raise Refused(f"{member.name} is the last etcd member", hint="To tear down the cluster: cpkit reset")
        if not left.has_quorum:
            raise Refused(
                f"without {member.name}, {len(left.healthy)} of {len(left.voters)} voters would be healthy; "
                f"quorum needs {left.quorum}",
                hint="Bring the other members back, or first remove the ones that are permanently lost.",
            )
        stages.append(MembershipStage(f"without {member.name}", left, member.name))
    return tuple(stages)


def joining(members: Membership, names: Sequence[str]) -> tuple[MembershipStage, ...]:
    """Plan the addition of these members one at a time. Raise Refused if a failing new member could lose quorum."""
    stages = [MembershipStage("now", members)]
    voters = {member.name for member in members.voters}
    if learners := [m.name for m in members.members if m.state is State.LEARNER and m.name not in names]:
        name = quote(learners[0])
        raise Refused(
            f"{join(learners)} is still being added, and etcd allows only one learner at a time",
            hint=f"Finish adding it: cpkit node add {name}; or cancel: cpkit node remove {name}",
        )
    for name in (name for name in names if name not in voters):
        now = stages[-1].members
        _refuse_without_quorum(now)
        if len(now.voters) >= MOST:
            raise Refused(
                f"etcd already has {len(now.voters)} voters; the maximum is {MOST}",
                hint="Additional members would slow down etcd writes.",
            )
        absent = [member.name for member in now.voters if member.state is not State.HEALTHY]
        if absent and not with_member(now, name, State.SILENT).has_quorum:
            raise Refused(
                f"{join(absent)} {'is' if len(absent) == 1 else 'are'} unhealthy: if {name} failed as well, "
                f"{len(now.healthy)} of {len(now.voters) + 1} voters would be healthy; "
                f"quorum needs {with_member(now, name).quorum}",
                hint=f"Bring it back, or replace it: cpkit node replace {quote(absent[0])}",
            )
        stages.append(MembershipStage(f"with {name}", with_member(now, name), name))
    return tuple(stages)


def replacing(members: Membership, name: str) -> tuple[MembershipStage, ...]:
    """Plan the removal of a lost member and its return as a new one."""
    present = any(member.name == name for member in members.members)
    removal = leaving(members, [name]) if present else (MembershipStage("now", members),)
    return removal + joining(removal[-1].members, [name])[1:]


def format_stages(stages: Sequence[MembershipStage]) -> list[str]:
    width = max(len(stage.what) for stage in stages)
    return [f"  {stage.what:{width}}  {stage.words}" for stage in stages]


def warn_if_even(count: int) -> str:
    """Return a warning for an even number of voters, or "" for an odd number."""
    if count % 2:
        return ""
    return f"{count} voters tolerate no more failures than {count - 1}; add or remove one etcd member"


def _refuse_to_leave_together(members: Membership, present: Sequence[Member]) -> None:
    voters = [member for member in present if member.state is not State.LEARNER]
    if len(voters) > 1 and len(members.voters) - len(voters) < members.quorum:
        raise Refused(
            f"{join(member.name for member in voters)} are {len(voters)} of {len(members.voters)} voters; "
            "the remaining members are not a majority, so writes could be lost",
            hint=f"Remove one node at a time: cpkit node remove {quote(voters[0].name)}",
        )


def _refuse_without_quorum(members: Membership) -> None:
    if not members.has_quorum:
        raise Refused(
            members.words(),
            hint="etcd cannot change its membership without quorum. Bring members back (see cpkit health).\n"
            "  If they are permanently lost: cpkit etcd recover",
        )


@dataclass(frozen=True)
class Survivor:
    """A member that has data, and its Raft position.

    The numbers are 0 if the member does not respond, as after a restart without quorum.
    """

    node: str
    term: int = 0
    index: int = 0
    applied: int = 0
    revision: int = 0


@dataclass(frozen=True)
class Loss:
    """A cluster without quorum."""

    words: str
    survivors: tuple[Survivor, ...]  # the most advanced first
    silent: Mapping[str, str]  # unreachable member -> how to bring it back
    missing: int  # how many members must come back to restore quorum


def quorum_loss(snapshot: Snapshot) -> Loss:
    """Describe a loss of quorum. Raise Refused if quorum is intact, and Unreachable if no member responds."""
    members = membership(snapshot)
    statuses = {name: status for name, status in snapshot.etcd.statuses.items() if not status.error}
    if members.has_quorum or any(not status.linearizable for status in statuses.values()):
        raise Refused(f"quorum is not lost: {members.words()}", hint="To see what is down: cpkit health")
    refuse_moved_members(snapshot)
    down = sorted(member.name for member in members.voters if member.state is State.SILENT)
    silent = {name: _way_back(snapshot, name) for name in down}
    if waiting := [] if statuses else [name for name in down if _waited(snapshot, name)]:
        # These members cannot list their peers, which may include a host that is no longer in the inventory.
        seconds = min(_waited(snapshot, name) for name in waiting)
        missing = max(members.quorum - len(waiting), 1 if seconds > START_TIMEOUT and _linked(snapshot, waiting) else 0)
        left = {name: way for name, way in silent.items() if name not in waiting}
        return Loss(members.words(), tuple(map(Survivor, waiting)), left, missing)
    if not statuses:
        raise Unreachable("no etcd member is responding", hint=_ways_back(silent))
    survivors = tuple(
        Survivor(name, max(status.terms, default=0), status.index, status.applied, status.revision)
        for name, status in statuses.items()
        if not status.learner
    )
    if not survivors:
        raise Refused("only learners are responding, and they may lack committed writes", hint=_ways_back(silent))
    ranked = sorted(survivors, key=lambda member: (-member.term, -member.applied, -member.revision, member.node))
    missing = max(0, members.quorum - len(survivors))  # the survivors are unhealthy only for lack of quorum
    return Loss(members.words(), tuple(ranked), silent, missing)


START_TIMEOUT = 60.0  # seconds for etcd to load its data; after that, it must be waiting for peers
MOVED = """Restore the old addresses. Or put the new ones in the inventory and migrate the data:
  cpkit backup etcd, cpkit reset, cpkit restore etcd NAME"""


def refuse_moved_members(snapshot: Snapshot) -> None:
    """Refuse if a node no longer has etcd's listen address, by which the other members know it."""
    hosts = {name: facts.host for name, facts in snapshot.control_plane.items() if facts.host and facts.host.etcd_data}
    gone = [f"{name} no longer has {host.etcd_lost_address}" for name, host in hosts.items() if host.etcd_lost_address]
    if gone:
        raise Refused(f"etcd is configured to listen on addresses that no longer exist: {join(gone)}", hint=MOVED)


def _waited(snapshot: Snapshot, member: str) -> float:
    """Return for how many seconds a member with data has been starting, or 0 if it is stopped or serving."""
    facts = snapshot.control_plane.get(member)
    if not (facts and facts.host and facts.host.etcd_data and "etcd" in facts.host.units):
        return 0.0
    return facts.host.uptime - facts.host.units["etcd"].started if is_starting(snapshot, member) else 0.0


def is_starting(snapshot: Snapshot, member: str) -> bool:
    """Whether a member is running but not serving yet. For a static Pod, only its client port shows this."""
    facts = snapshot.nodes[member]
    if not (unit := facts.host.units.get("etcd") if facts.host else None):
        return False
    if snapshot.layout.etcd_static_pod:
        return unit.running and str(ETCD_CLIENTS) not in facts.served
    return (unit.state, unit.sub) == ("activating", "start")


def _linked(snapshot: Snapshot, names: Sequence[str]) -> bool:
    """Whether these nodes can reach each other's etcd peer port."""
    hosts = [snapshot.nodes[name].host for name in names]
    return not any(host and host.peers.get(f"{name}:2380") for host in hosts for name in names)


def _way_back(snapshot: Snapshot, member: str) -> str:
    facts, remedy = snapshot.control_plane.get(member), snapshot.layout.remedies
    if facts is None or facts.host is None:
        return f"the host is unreachable: power it on or fix its network, then run: {remedy.start_etcd}"
    if facts.host.etcd_data:
        return f"etcd is down but its data is intact: {remedy.start_etcd}; to see why it stopped: {remedy.logs('etcd')}"
    return "etcd's data is missing: check that its disk is mounted"


def _ways_back(silent: Mapping[str, str]) -> str:
    return "\n  ".join(f"{name}: {way}" for name, way in silent.items())


def refuse_avoidable_loss(loss: Loss, lost: Set[str]) -> None:
    """Refuse a rebuild unless `lost` lists every member that is down. A rebuild loses their last writes."""
    if unexpected := sorted(lost - loss.silent.keys()):
        raise UsageError(
            f"--lost: {unexpected[0]} is not one of the members that are down",
            hint=f"Members that are down: {join(loss.silent)}.",
        )
    if not loss.missing:
        raise Refused(
            "a majority of voters is running, but they cannot reach each other or have only just started",
            hint="Wait a minute, and check that port 2380 is open between them. See: cpkit health",
        )
    recoverable = {name: way for name, way in loss.silent.items() if name not in lost}
    if recoverable:
        raise Refused(
            f"quorum can be restored without data loss: bring {join(recoverable)} back",
            hint=f"{_ways_back(recoverable)}\n  A rebuild loses any writes that only those members have. "
            f"If they are permanently lost, pass --lost {','.join(loss.silent)}",
        )


def format_loss(loss: Loss) -> str:
    width = max((len(survivor.node) for survivor in loss.survivors), default=0)
    lines = [f"Quorum is lost: {loss.words}", ""]
    for number, survivor in enumerate(loss.survivors):
        mark = "→" if number == 0 else " "
        position = (
            f"term {survivor.term}, index {survivor.index}, applied {survivor.applied}, revision {survivor.revision}"
        )
        position = position if survivor.index else "waiting for quorum; its data will be read for the backup"
        lines.append(f"  {mark} {survivor.node:{width}}  {position}")
    lines += [
        "",
        "This rebuilds etcd on every control-plane node in the inventory from the most up-to-date member.",
        "Writes that only the other members received will be lost. Never restart a node that is no longer in the",
        "inventory with its old data: two such nodes could form the old cluster again.",
    ]
    return "\n".join(lines)
