"""Judge a snapshot: findings, the registry of checks, and waiting for health."""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeVar

from cpkit.errors import CpkitError, Exit, Refused, Unreachable
from cpkit.etcd.client import MemberStatus
from cpkit.snapshot.model import Host, NodeFacts, Snapshot
from cpkit.waiting import PAUSE, wait_for

Level = Literal["ok", "warn", "fail", "unknown"]


@dataclass(frozen=True)
class Finding:
    """One check's verdict on one node (or on the cluster, when `node` is empty), and what to do about it."""

    check: str
    node: str
    level: Level
    text: str
    hint: str = ""
    about: str = ""  # the component or alarm on that node, where a check speaks of several

    @property
    def blocks(self) -> bool:
        """Whether it keeps a cluster from being called healthy: unknown is not healthy."""
        return self.level in {"fail", "unknown"}


Stage = Literal["before", "after"]
# "node" is either of the two before, and "kubernetes" what has certificates: all but load balancers.
Scope = Literal["cluster", "control_plane", "load_balancer", "node", "kubernetes", "kubelet"]

NODE_HINT = "Restore SSH access to the node, then try again."


class Verdict(NamedTuple):  # thousands are made in a rolling change, and a tuple is made fastest
    """What a rule says before it is tied to its check: a node's name is needed only by cluster-wide rules."""

    level: Level
    text: str
    hint: str = ""
    node: str = ""
    about: str = ""

    def finding(self, check: str, node: str = "") -> Finding:
        """What it says of the node that was asked, or else of the one that the rule names."""
        return Finding(check, node or self.node, self.level, self.text, self.hint, self.about)


class NodeSeen(NamedTuple):
    """A node that answered, and the snapshot around it."""

    node: NodeFacts
    host: Host
    snapshot: Snapshot


class MemberSeen(NamedTuple):
    """An etcd member that answered, and the snapshot around it."""

    name: str
    status: MemberStatus
    snapshot: Snapshot


T = TypeVar("T")
ClusterRule = Callable[[Snapshot], Iterator[Verdict]]
NodeRule = Callable[[NodeSeen], Iterator[Verdict]]
MemberRule = Callable[[MemberSeen], Iterator[Verdict]]


@dataclass(frozen=True)
class Check:
    """A named rule; its gates say when it may hold up a change."""

    name: str
    scope: Scope
    gates: frozenset[Stage]
    own: bool  # whether it is about what only clusters have that cpkit has installed
    run: Callable[[Snapshot, Container[str]], Iterator[Finding]]
    description: str  # the rule's docstring, for the reference page


CHECKS: dict[str, Check] = {}  # filled by the decorators below while the rules are imported


def check(name: str, *, gate: Iterable[Stage] = (), own: bool = False) -> Callable[[ClusterRule], ClusterRule]:
    """Register a rule about the cluster as a whole."""

    def register(rule: ClusterRule) -> ClusterRule:
        def run(snapshot: Snapshot, _nodes: Container[str]) -> Iterator[Finding]:
            for said in rule(snapshot):
                yield said.finding(name)

        CHECKS[name] = Check(name, "cluster", frozenset(gate), own, run, rule.__doc__ or "")
        return rule

    return register


def node_check(
    name: str, *, scope: Scope = "control_plane", gate: Iterable[Stage] = (), own: bool = False
) -> Callable[[NodeRule], NodeRule]:
    """Register a rule about each node of a scope; a node that did not answer is unknown without asking the rule."""

    def register(rule: NodeRule) -> NodeRule:
        def run(snapshot: Snapshot, nodes: Container[str]) -> Iterator[Finding]:
            for node in _in_scope(snapshot, scope):
                if node.name not in nodes:
                    continue
                if node.host is None:
                    yield unknown(f"not checked: {node.error}", node.hint or NODE_HINT).finding(name, node.name)
                    continue
                for said in rule(NodeSeen(node, node.host, snapshot)):
                    yield said.finding(name, node.name)

        CHECKS[name] = Check(name, scope, frozenset(gate), own, run, rule.__doc__ or "")
        return rule

    return register


def member_check(name: str, *, gate: Iterable[Stage] = ()) -> Callable[[MemberRule], MemberRule]:
    """Register a rule about each etcd member; a member that did not answer is unknown without asking the rule."""

    def register(rule: MemberRule) -> MemberRule:
        def run(snapshot: Snapshot, nodes: Container[str]) -> Iterator[Finding]:
            for member in snapshot.plan.members:
                if member not in nodes:
                    continue
                status = snapshot.etcd.status(member)
                if status.error:
                    yield why_silent(snapshot, member).finding(name)
                    continue
                for said in rule(MemberSeen(member, status, snapshot)):
                    yield said.finding(name, member)

        CHECKS[name] = Check(name, "control_plane", frozenset(gate), False, run, rule.__doc__ or "")
        return rule

    return register


def judge(
    snapshot: Snapshot, names: Iterable[str] | None = None, *, nodes: Container[str] | None = None
) -> tuple[Finding, ...]:
    """Judge a snapshot by every check, or by those named; pure.

    What is asked of one node after the other is asked of every node, or of `nodes`; what is asked of the cluster as a
    whole is not narrowed.
    """
    asked = snapshot.names if nodes is None else nodes
    wanted = [CHECKS[name] for name in (CHECKS if names is None else names)]
    foreign = not snapshot.layout.managed
    return tuple(found for each in wanted if not (each.own and foreign) for found in each.run(snapshot, asked))


def gate_checks(stage: Stage) -> tuple[str, ...]:
    """The checks that may hold up a change at this stage."""
    return tuple(name for name, check in CHECKS.items() if stage in check.gates)


def exit_code(findings: Iterable[Finding]) -> Exit:
    """The exit code for findings: a failure beats an unknown, and a warning alone is healthy."""
    levels = {finding.level for finding in findings}
    if "fail" in levels:
        return Exit.REFUSED
    return Exit.UNKNOWN if "unknown" in levels else Exit.OK


def ok(text: str, *, node: str = "", about: str = "") -> Verdict:
    """All is well."""
    return Verdict("ok", text, node=node, about=about)


def warn(text: str, hint: str, *, node: str = "", about: str = "") -> Verdict:
    """It works, and should be looked at."""
    return Verdict("warn", text, hint, node, about)


def fail(text: str, hint: str, *, node: str = "", about: str = "") -> Verdict:
    """It does not work."""
    return Verdict("fail", text, hint, node, about)


def unknown(text: str, hint: str, *, node: str = "", about: str = "") -> Verdict:
    """It could not be learnt, so it is not healthy."""
    return Verdict("unknown", text, hint, node, about)


def etcd_hint(snapshot: Snapshot) -> str:
    return f"On the node: {snapshot.layout.remedies.logs('etcd')}"


def why_silent(snapshot: Snapshot, node: str, otherwise: str = "the member was not queried") -> Verdict:
    """What is said of an etcd member that did not answer: why, in the same words whichever check asks."""
    status = snapshot.etcd.statuses.get(node)
    why = status.error if status and status.error else otherwise
    machine = snapshot.machine_of(node)
    # An unreachable node gets the same text from every check, so that the report lists it once.
    text = f"not checked: {why}" if machine.error else f"etcd status is unavailable: {why}"
    return unknown(text, machine.hint or etcd_hint(snapshot), node=node)


def most_common(values: Iterable[T]) -> T:
    """The value that most have, the first of them on a tie."""
    listed = list(values)
    return max(listed, key=listed.count)


def _in_scope(snapshot: Snapshot, scope: Scope) -> Iterable[NodeFacts]:
    if scope == "control_plane":
        return snapshot.control_plane.values()
    if scope == "load_balancer":
        return snapshot.load_balancers.values()
    if scope == "kubelet":
        return snapshot.kubelets.values()
    if scope == "kubernetes":
        return (*snapshot.control_plane.values(), *snapshot.workers.values())
    return (*snapshot.control_plane.values(), *snapshot.load_balancers.values())


S = TypeVar("S")


def wait_until_healthy(
    collect: Callable[[], S],
    judge: Callable[[S], Sequence[Finding]],
    *,
    deadline: float,
    show: Callable[[str], None] = lambda _: None,
    pause: float = PAUSE,
) -> tuple[S, tuple[Finding, ...]]:
    """Read until nothing blocks or the deadline has passed, and show what is waited for; the last reading, judged."""

    def look() -> tuple[S, tuple[Finding, ...]]:
        seen = collect()
        return seen, tuple(judge(seen))

    def healthy(judged: tuple[S, tuple[Finding, ...]]) -> bool:
        blocking = next((finding for finding in judged[1] if finding.blocks), None)
        if blocking:
            show(f"waiting: {blocking.node or 'cluster'}: {blocking.text}")
        return blocking is None

    return wait_for(look, healthy, timeout=deadline, pause=pause)


def raise_blocking(
    findings: Iterable[Finding], problem: str, hint: str = "", *, failed: type[CpkitError] = Refused
) -> None:
    """Raise the first finding that blocks, if there is one; Unreachable if nothing is known to have failed."""
    blocking = sorted((each for each in findings if each.blocks), key=lambda each: each.level != "fail")
    if blocking:
        first, more = blocking[0], f" (and {len(blocking) - 1} more)" if len(blocking) > 1 else ""
        where = f"{first.node}: " if first.node else ""
        kind = failed if first.level == "fail" else Unreachable
        text = f"{problem}: {first.check}: {where}{first.text}{more}"
        raise kind(text, hint="\n  ".join(filter(None, [first.hint, hint])))


URGENCY: tuple[Level, ...] = ("fail", "unknown", "warn", "ok")


def group_findings(findings: Sequence[Finding]) -> list[list[Finding]]:
    """Findings by urgency; what many checks say of one node, or one check of many nodes, is said once."""
    by_node: dict[tuple[str, ...], list[Finding]] = {}
    for finding in findings:
        by_node.setdefault((finding.level, finding.node, finding.text, finding.hint), []).append(finding)
    groups: dict[tuple[object, ...], list[Finding]] = {}
    for group in by_node.values():
        checks = tuple(finding.check for finding in group)
        groups.setdefault((group[0].level, checks, group[0].text, group[0].hint), []).extend(group)
    return sorted(groups.values(), key=lambda group: URGENCY.index(group[0].level))
