"""The rolling engine: change hosts in turn, with a health gate before and after each visit.

For each pass, until no host is pending:

    read the cluster ─► gate ─► drain ─► transfer etcd ─► run the  ─► wait until ─► uncordon
           ▲                             leadership       playbook    healthy          │
           └───────────────────────────────────────────────────────────────────────────┘

A pass specifies whether it needs the drain and the transfer. Any failure stops the run.
"""

import signal
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import chain
from types import FrameType
from typing import Any, Protocol

from cpkit.errors import CpkitError, Interrupted, Unreachable
from cpkit.health import gate
from cpkit.health.checks import CHECKS, Finding, raise_blocking, wait_until_healthy
from cpkit.health.quorum import leader
from cpkit.layout.paths import POLICY_UNIT, RELAY_UNIT
from cpkit.runs.run import Listener, Step
from cpkit.snapshot.model import Snapshot
from cpkit.text import join
from cpkit.waiting import PAUSE, SLOW_HOSTS

GATE_TIMEOUT = 30.0  # seconds to wait for a gate to open before a change
BACK_TIMEOUT = 90.0  # seconds to wait for a host to be healthy after its playbook


@dataclass(frozen=True)
class Pass:
    """One kind of change, applied to hosts in turn."""

    name: str  # for example "Renew certificates"
    playbook: str
    # Whether a host is already changed. It must be pure, and is called only for hosts that responded.
    done: Callable[[Snapshot, str], bool] = lambda _snapshot, _node: True
    variables: Mapping[str, Any] = field(default_factory=dict)
    tags: str = ""
    hosts: tuple[str, ...] | None = None  # visit these once; by default, the control-plane nodes that are not done
    include: tuple[str, ...] = ()  # other hosts that the playbook needs, to read the CAs from
    batch: int = 1  # workers per visit; other hosts are always visited alone
    fixes: frozenset[str] = frozenset()  # checks that the change fixes, which therefore do not block it
    disruptive: bool = True  # whether it puts a control-plane node or a load balancer at risk
    stops_etcd: bool = False  # the etcd leader transfers its leadership first
    stops_kubelet: bool = False  # the node must be able to run Pods afterward
    drains: bool = False
    components: tuple[str, ...] = ()  # control-plane components whose version changes


def change_in_progress(snapshot: Snapshot, node: str) -> bool:
    """Whether a change on a host is running or was interrupted."""
    host = snapshot.nodes[node].host
    return host is not None and host.kept_change


# This pass comes first, because no other node may be changed while one is down.
BRING_BACK = Pass(
    "Start stopped services",
    "steps/resume.yml",
    lambda snapshot, node: not change_in_progress(snapshot, node),
    stops_etcd=True,
)


@dataclass(frozen=True)
class Turn:
    """One visit of a pass: to a single host, or to a batch of workers."""

    change: Pass
    nodes: tuple[str, ...]
    ignore: frozenset[str] = frozenset()  # checks that already failed before the change

    @property
    def node(self) -> str:
        return self.nodes[0]

    def __str__(self) -> str:
        return f"{self.change.name} on {join(self.nodes)}"


@dataclass
class Halt:
    """Whether the user has asked to stop after the current node."""

    asked: bool = False


@contextmanager
def stop_after_node(listener: Listener) -> Iterator[Halt]:
    """Make the first Ctrl-C stop the run after the current node. Only the second raises KeyboardInterrupt."""
    halt = Halt()

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        if halt.asked:
            raise KeyboardInterrupt
        halt.asked = True
        listener.say("stopping after this node; press Ctrl-C again to stop immediately")

    previous = signal.signal(signal.SIGINT, interrupt)
    try:
        yield halt
    finally:
        signal.signal(signal.SIGINT, previous)


class Drainer(Protocol):
    """Moves Pods off nodes for the duration of a visit."""

    def drain(self, nodes: Sequence[str]) -> None: ...

    def uncordon_on_failure(self, nodes: Sequence[str]) -> AbstractContextManager[None]: ...

    def uncordon(self, nodes: Sequence[str]) -> None:
        """Uncordon the nodes, and wait until the evicted Pods run again."""


@dataclass(frozen=True)
class Engine:
    """Decides which host to change and when. Every effect on the cluster is injected."""

    probe: Callable[[], Snapshot]
    play: Callable[[Turn], None]  # changes the hosts, or raises a CpkitError
    step: Step
    halt: Halt
    allow_degraded: bool = False
    step_down: Callable[[Snapshot, str], None] = lambda _snapshot, _node: None  # transfers etcd leadership
    drainer: Drainer | None = None  # required for passes that drain
    gate_wait: float = GATE_TIMEOUT
    back_wait: float = BACK_TIMEOUT
    pause: float = PAUSE

    def run(self, passes: Sequence[Pass]) -> tuple[Turn, ...]:
        """Apply each pass to all its pending hosts, and return the turns.

        Raises Refused if a gate stays closed, Unreachable if a host's state is unknown, Interrupted if the user asked
        to stop, or the playbook's error. No other host is changed after that.
        """
        return tuple(turn for change in passes if change.hosts != () for turn in self._run_pass(change))

    def _run_pass(self, change: Pass) -> Iterator[Turn]:
        snapshot, visited = self.probe(), set[str]()
        while pending := pending_nodes(change, snapshot := self._wait_for_response(change, snapshot, visited), visited):
            nodes = _next_nodes(change, pending, snapshot)
            if nodes[0] in visited:  # a process that is restarting reports no version; never change a host twice
                snapshot = self._wait_until_back(Turn(change, nodes))
                continue
            turn, snapshot = self._visit(change, nodes, snapshot, pending)
            visited.update(nodes)
            yield turn

    def _visit(
        self, change: Pass, nodes: tuple[str, ...], snapshot: Snapshot, pending: Sequence[str]
    ) -> tuple[Turn, Snapshot]:
        """Change these hosts. The snapshot that shows them healthy again also serves the next gate."""
        snapshot = self._wait_for_gate(change, nodes[0], snapshot, pending)
        turn = Turn(change, nodes, self._already_failing(snapshot, nodes))
        drainer = self.drainer if change.drains else None
        assert drainer or not change.drains  # noqa: S101
        if drainer:
            with self.step(f"Drain {join(nodes)}", nodes=nodes, kind="Drain"):
                drainer.drain(nodes)
        with drainer.uncordon_on_failure(nodes) if drainer else nullcontext():
            if drainer and change.disruptive and turn.node not in snapshot.workers:  # a drain can take minutes
                snapshot = self._wait_for_gate(change, turn.node, self.probe())
            if change.stops_etcd and leader(snapshot) == turn.node:
                self.step_down(snapshot, turn.node)
        with self.step(str(turn), nodes=nodes, kind=change.name):
            with drainer.uncordon_on_failure(nodes) if drainer else nullcontext():
                self.play(turn)
            snapshot = self._wait_until_back(turn)  # an unhealthy node stays drained, and the next run starts with it
            if drainer:
                drainer.uncordon(nodes)
        return turn, snapshot

    def _wait_for_response(self, change: Pass, snapshot: Snapshot, visited: Collection[str]) -> Snapshot:
        """Wait until a pending host responds, because a busy one can miss a single deadline."""

        def judge(latest: Snapshot) -> Sequence[Finding]:
            pending = pending_nodes(change, latest, visited)
            if not pending or any(is_known(latest, name) for name in pending):
                return ()
            return (Finding("rolling.known", pending[0], "unknown", "the host is not responding"),)

        return self._wait(judge, self.gate_wait, snapshot)[0]

    def _wait_for_gate(self, change: Pass, node: str, snapshot: Snapshot, pending: Sequence[str] = ()) -> Snapshot:
        """Wait until the host is safe to change. Until then the user may stop the run, which leaves `pending` to do."""

        def judge(latest: Snapshot) -> Sequence[Finding]:
            if self.halt.asked and pending:
                hint = f"Remaining: {', '.join(pending)}. Run the same command again to resume."
                raise Interrupted(f"stopped before {node}, as requested", hint=hint)
            if change.disruptive and node not in latest.workers:
                degraded = self.allow_degraded
                return gate.gate_before(latest, node, allow_degraded=degraded, ignore=change.fixes, restart=True)
            return gate.gate_before_update(latest, node, allow_degraded=self.allow_degraded)

        snapshot, blocking = self._wait(judge, self.gate_wait, snapshot)
        hint = f"{node} was not changed. For details: cpkit gate before {node}"
        raise_blocking(blocking, f"{node} is not safe to change", hint)
        return snapshot

    def _wait_until_back(self, turn: Turn) -> Snapshot:
        """Wait until the change has taken effect and the hosts are healthy."""

        def judge(latest: Snapshot) -> Sequence[Finding]:
            findings: list[Finding] = []
            for node in turn.nodes:
                findings += gate.gate_after(latest, node, ignore=turn.ignore, pods=turn.change.stops_kubelet)
                if is_known(latest, node) and not turn.change.done(latest, node):
                    text = "the playbook succeeded, but the change did not take effect on the host"
                    findings.append(Finding("rolling.done", node, "fail", text))
            return findings

        snapshot, blocking = self._wait(judge, self.back_wait, self.probe())
        hint = f"No other host was changed. See: cpkit health\n  {SLOW_HOSTS}"
        raise_blocking(blocking, f"{turn}: the host did not become healthy", hint, failed=CpkitError)
        return snapshot

    def _wait(
        self, judge: Callable[[Snapshot], Sequence[Finding]], timeout: float, snapshot: Snapshot
    ) -> tuple[Snapshot, list[Finding]]:
        """Probe until nothing blocks or the timeout expires. Return the last snapshot and its blocking findings."""
        snapshots = chain([snapshot], iter(self.probe, None))
        latest, findings = wait_until_healthy(lambda: next(snapshots), judge, deadline=timeout, pause=self.pause)
        return latest, [finding for finding in findings if finding.blocks]

    def _already_failing(self, snapshot: Snapshot, nodes: Sequence[str]) -> frozenset[str]:
        """List the checks that fail before the change in a degraded cluster. They are not required after it."""
        degraded = nodes if self.allow_degraded else ()
        findings = (finding for node in degraded for finding in gate.gate_after(snapshot, node))
        return frozenset(finding.check for finding in findings if finding.blocks and finding.check in CHECKS)


def pending_nodes(change: Pass, snapshot: Snapshot, visited: Collection[str] = ()) -> tuple[str, ...]:
    """List the hosts that a pass still has to visit, in order.

    A host that is down or drained comes first, because no other may be changed until it is back. The etcd leader is
    the last of the control plane, and workers follow it.
    """
    if change.hosts is None:
        nodes = [
            name for name in snapshot.control_plane if not (is_known(snapshot, name) and change.done(snapshot, name))
        ]
    else:
        nodes = [name for name in change.hosts if name not in visited]
    drained = {name for name, node in (snapshot.kube_nodes or {}).items() if change.drains and node.drained}

    def order(name: str) -> tuple[bool, ...]:
        return name in snapshot.workers, name not in drained, not _is_down(snapshot, name), name == leader(snapshot)

    return tuple(sorted(nodes, key=order))


def _is_down(snapshot: Snapshot, node: str) -> bool:
    host = snapshot.nodes[node].host
    needed = [unit for name, unit in host.units.items() if name not in {POLICY_UNIT, RELAY_UNIT}] if host else []
    return not all(unit.running for unit in needed)


def is_known(snapshot: Snapshot, node: str) -> bool:
    """Whether a host responded."""
    return snapshot.nodes[node].host is not None


def _next_nodes(change: Pass, pending: Sequence[str], snapshot: Snapshot) -> tuple[str, ...]:
    """Choose the hosts for the next turn. A host that did not respond is neither changed nor counted as done."""
    known = tuple(name for name in pending if is_known(snapshot, name))
    if not known:
        facts = snapshot.nodes[pending[0]]
        raise Unreachable(
            f"cannot determine whether the host was changed: {facts.error}", node=facts.name, hint=facts.hint
        )
    return known[: change.batch if known[0] in snapshot.workers else 1]
