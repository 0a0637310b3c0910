"""Findings, the registry of checks, and waiting for a cluster to become healthy."""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeVar

from cpkit.errors import CpkitError, Exit, Refused, Unreachable
from cpkit.etcd.client import MemberStatus
from cpkit.layout.remedies import Remedies
from cpkit.snapshot.model import Host, NodeFacts, Snapshot
from cpkit.waiting import PAUSE, wait_for

Level = Literal["ok", "warn", "fail", "unknown"]


@dataclass(frozen=True)
class Finding:
    """The result of one check for one node (or for the cluster, if `node` is empty), with a hint to fix it."""

    check: str
    node: str
    level: Level
    text: str
    hint: str = ""
    about: str = ""  # the component or alarm on that node, if the check covers several

    @property
    def blocks(self) -> bool:
        """Whether the finding makes the cluster unhealthy. An unknown result does too."""
        return self.level in {"fail", "unknown"}


Stage = Literal["before", "after"]
# "node" means control-plane nodes and load balancers. "kubernetes" means control-plane nodes and workers.
Scope = Literal["cluster", "control_plane", "load_balancer", "node", "kubernetes", "kubelet"]

NODE_HINT = "Restore SSH access to the node, then try again."


class Verdict(NamedTuple):  # a rolling change creates thousands, and tuples are the cheapest
    """A finding without its check ID. Only cluster-wide rules need to set `node`."""

    level: Level
    text: str
    hint: str = ""
    node: str = ""
    about: str = ""

    def finding(self, check: str, node: str = "") -> Finding:
        """Return the finding for the node that was checked, or else for the node that the rule named."""
        return Finding(check, node or self.node, self.level, self.text, self.hint, self.about)


class NodeContext(NamedTuple):
    """The input of a node check: a node that responded, and the whole snapshot."""

    node: NodeFacts
    host: Host
    snapshot: Snapshot

    @property
    def remedies(self) -> Remedies:
        return self.snapshot.layout.remedies


class MemberContext(NamedTuple):
    """The input of a member check: an etcd member that responded, and the whole snapshot."""

    name: str
    status: MemberStatus
    snapshot: Snapshot


T = TypeVar("T")
ClusterRule = Callable[[Snapshot], Iterator[Verdict]]
NodeRule = Callable[[NodeContext], Iterator[Verdict]]
MemberRule = Callable[[MemberContext], Iterator[Verdict]]


@dataclass(frozen=True)
class Check:
    """A registered rule. `gates` are the stages at which it can block a change."""

    name: str
    scope: Scope
    gates: frozenset[Stage]
    own: bool  # whether it applies only to cpkit-managed clusters
    run: Callable[[Snapshot, Container[str]], Iterator[Finding]]
    description: str  # the rule's docstring, for the reference page


CHECKS: dict[str, Check] = {}  # the decorators below fill this at import time


def check(name: str, *, gate: Iterable[Stage] = (), own: bool = False) -> Callable[[ClusterRule], ClusterRule]:
    """Register a rule about the cluster as a whole."""

    def register(rule: ClusterRule) -> ClusterRule:
        def run(snapshot: Snapshot, _nodes: Container[str]) -> Iterator[Finding]:
            for verdict in rule(snapshot):
                yield verdict.finding(name)

        CHECKS[name] = Check(name, "cluster", frozenset(gate), own, run, rule.__doc__ or "")
        return rule

    return register


def node_check(
    name: str, *, scope: Scope = "control_plane", gate: Iterable[Stage] = (), own: bool = False
) -> Callable[[NodeRule], NodeRule]:
    """Register a rule for each node in a scope. An unreachable node is reported as unknown instead."""

    def register(rule: NodeRule) -> NodeRule:
        def run(snapshot: Snapshot, nodes: Container[str]) -> Iterator[Finding]:
            for node in _in_scope(snapshot, scope):
                if node.name not in nodes:
                    continue
                if node.host is None:
                    yield unknown(f"not checked: {node.error}", node.hint or NODE_HINT).finding(name, node.name)
                    continue
                for verdict in rule(NodeContext(node, node.host, snapshot)):
                    yield verdict.finding(name, node.name)

        CHECKS[name] = Check(name, scope, frozenset(gate), own, run, rule.__doc__ or "")
        return rule

    return register


def member_check(name: str, *, gate: Iterable[Stage] = ()) -> Callable[[MemberRule], MemberRule]:
    """Register a rule for each etcd member. An unreachable member is reported as unknown instead."""

    def register(rule: MemberRule) -> MemberRule:
        def run(snapshot: Snapshot, nodes: Container[str]) -> Iterator[Finding]:
            for member in snapshot.plan.members:
                if member not in nodes:
                    continue
                status = snapshot.etcd.status(member)
                if status.error:
                    yield why_silent(snapshot, member).finding(name)
                    continue
                for verdict in rule(MemberContext(member, status, snapshot)):
                    yield verdict.finding(name, member)

        CHECKS[name] = Check(name, "control_plane", frozenset(gate), False, run, rule.__doc__ or "")
        return rule

    return register


def judge(
    snapshot: Snapshot, names: Iterable[str] | None = None, *, nodes: Container[str] | None = None
) -> tuple[Finding, ...]:
    """Run all checks, or the named ones, on a snapshot. This is a pure function.

    `nodes` limits the node and member checks to those nodes. Cluster-wide checks always cover the whole cluster.
    """
    nodes = snapshot.names if nodes is None else nodes
    selected = (CHECKS[name] for name in (CHECKS if names is None else names))
    applicable = (check for check in selected if snapshot.layout.managed or not check.own)
    return tuple(finding for check in applicable for finding in check.run(snapshot, nodes))


def gate_checks(stage: Stage) -> tuple[str, ...]:
    """Return the IDs of the checks that can block a change at this stage."""
    return tuple(name for name, check in CHECKS.items() if stage in check.gates)


def exit_code(findings: Iterable[Finding]) -> Exit:
    """Return the exit code for findings. A failure outranks an unknown result, and warnings count as healthy."""
    levels = {finding.level for finding in findings}
    if "fail" in levels:
        return Exit.REFUSED
    return Exit.UNKNOWN if "unknown" in levels else Exit.OK


def ok(text: str, *, node: str = "", about: str = "") -> Verdict:
    """Report that the check passed."""
    return Verdict("ok", text, node=node, about=about)


def warn(text: str, hint: str, *, node: str = "", about: str = "") -> Verdict:
    """Report something that works but needs attention."""
    return Verdict("warn", text, hint, node, about)


def fail(text: str, hint: str, *, node: str = "", about: str = "") -> Verdict:
    """Report something that does not work."""
    return Verdict("fail", text, hint, node, about)


def unknown(text: str, hint: str, *, node: str = "", about: str = "") -> Verdict:
    """Report that the state could not be read, which counts as unhealthy."""
    return Verdict("unknown", text, hint, node, about)


def etcd_hint(snapshot: Snapshot) -> str:
    return f"On the node: {snapshot.layout.remedies.logs('etcd')}"


def why_silent(snapshot: Snapshot, node: str, otherwise: str = "the member was not queried") -> Verdict:
    """Explain why an etcd member did not respond, in the same words for every check."""
    status = snapshot.etcd.statuses.get(node)
    why = status.error if status and status.error else otherwise
    machine = snapshot.machine_of(node)
    # An unreachable node gets the same text from every check, so that the report lists it once.
    text = f"not checked: {why}" if machine.error else f"etcd status is unavailable: {why}"
    return unknown(text, machine.hint or etcd_hint(snapshot), node=node)


def most_common(values: Iterable[T]) -> T:
    """Return the most frequent value, or the first of them on a tie."""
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
    """Poll until no finding blocks or the deadline passes. Return the last reading and its findings."""

    def read() -> tuple[S, tuple[Finding, ...]]:
        reading = collect()
        return reading, tuple(judge(reading))

    def healthy(judged: tuple[S, tuple[Finding, ...]]) -> bool:
        blocking = next((finding for finding in judged[1] if finding.blocks), None)
        if blocking:
            show(f"waiting: {blocking.node or 'cluster'}: {blocking.text}")
        return blocking is None

    return wait_for(read, healthy, timeout=deadline, pause=pause)


def raise_blocking(
    findings: Iterable[Finding], problem: str, hint: str = "", *, failed: type[CpkitError] = Refused
) -> None:
    """Raise the first blocking finding, if any. The error is Unreachable if all of them are unknown."""
    blocking = sorted((finding for finding in findings if finding.blocks), key=lambda finding: finding.level != "fail")
    if blocking:
        first, more = blocking[0], f" (and {len(blocking) - 1} more)" if len(blocking) > 1 else ""
        where = f"{first.node}: " if first.node else ""
        kind = failed if first.level == "fail" else Unreachable
        text = f"{problem}: {first.check}: {where}{first.text}{more}"
        raise kind(text, hint="\n  ".join(filter(None, [first.hint, hint])))


URGENCY: tuple[Level, ...] = ("fail", "unknown", "warn", "ok")


def group_findings(findings: Sequence[Finding]) -> list[list[Finding]]:
    """Sort findings by urgency, and group those that have the same text across checks or across nodes."""
    by_node: dict[tuple[str, ...], list[Finding]] = {}
    for finding in findings:
        by_node.setdefault((finding.level, finding.node, finding.text, finding.hint), []).append(finding)
    groups: dict[tuple[object, ...], list[Finding]] = {}
    for group in by_node.values():
        checks = tuple(finding.check for finding in group)
        groups.setdefault((group[0].level, checks, group[0].text, group[0].hint), []).extend(group)
    return sorted(groups.values(), key=lambda group: URGENCY.index(group[0].level))
