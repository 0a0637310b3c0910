"""Change nodes one at a time, each behind a health gate.

For each pass, until no node is left to do:

    read all nodes ──► next node ──► gate open? ──► hand over ──► play ──► wait until it
          ▲            leader last     else stop    leadership             is done and back
          └──────────────────────────────────────────────────────────────────────┘ else stop
"""

import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from types import FrameType
from typing import Any

from cpkit.errors import CpkitError, Interrupted, Unreachable
from cpkit.health import gate
from cpkit.health.checks import CHECKS, Finding, raise_blocking, wait_until_healthy
from cpkit.health.quorum import leader
from cpkit.layout.paths import POLICY_UNIT, RELAY_UNIT
from cpkit.runs.run import Listener, Step
from cpkit.snapshot.model import Snapshot
from cpkit.waiting import PAUSE, SLOW_HOSTS

GATE_TIMEOUT = 30.0  # seconds a gate may take to open before a node is touched
BACK_TIMEOUT = 90.0  # seconds a node may take to be done and back after its play has ended


@dataclass(frozen=True)
class Pass:
    """One kind of change, made to every node of the control plane that does not have it yet."""

    name: str  # as in `Renew certificates`
    playbook: str
    done: Callable[[Snapshot, str], bool]  # pure; called only for a node that answered
    variables: Mapping[str, Any] = field(default_factory=dict)
    fixes: frozenset[str] = frozenset()  # checks that the change fixes, so they do not keep the node from being changed
    stops_etcd: bool = False  # leadership is handed over before
    components: tuple[str, ...] = ()  # that get another version


def change_in_progress(snapshot: Snapshot, node: str) -> bool:
    """Whether a change of a node is in progress, or was interrupted."""
    host = snapshot.nodes[node].host
    return host is not None and host.kept_change


# Comes first, as no other node may be touched until this one is back.
BRING_BACK = Pass(
    "Start stopped services",
    "steps/resume.yml",
    lambda snapshot, node: not change_in_progress(snapshot, node),
    {"gate_asked": True},
    stops_etcd=True,
)


@dataclass(frozen=True)
class Turn:
    """A pass on a node whose gate is open."""

    step: Pass
    node: str
    ignore: frozenset[str] = frozenset()  # checks that failed before the change, and do not count after it

    def __str__(self) -> str:
        return f"{self.step.name} on {self.node}"


@dataclass
class Halt:
    """Whether the user wants the run to stop after the current node."""

    asked: bool = False


@contextmanager
def stop_after_node(listener: Listener) -> Iterator[Halt]:
    """Let the first Ctrl-C stop the run after the current node; only the second raises KeyboardInterrupt."""
    halt = Halt()

    def note(_number: int, _frame: FrameType | None) -> None:
        if halt.asked:
            raise KeyboardInterrupt
        halt.asked = True
        listener.say("stopping after this node; Ctrl-C once more stops at once")

    before = signal.signal(signal.SIGINT, note)
    try:
        yield halt
    finally:
        signal.signal(signal.SIGINT, before)


@dataclass(frozen=True)
class Engine:
    """Change nodes by these means, one at a time."""

    probe: Callable[[], Snapshot]
    play: Callable[[Turn], None]  # changes the node, or raises a CpkitError
    step: Step
    halt: Halt
    allow_degraded: bool = False
    step_down: Callable[[Snapshot, str], None] | None = None  # hands leadership over; needed where a pass stops etcd
    gate_wait: float = GATE_TIMEOUT
    back_wait: float = BACK_TIMEOUT
    pause: float = PAUSE

    def run(self, passes: Sequence[Pass]) -> tuple[Turn, ...]:
        """Make every pass on every node that is not done; the turns that were taken.

        Refused when a gate stays closed, Unreachable when a node's state is unknown, Interrupted when the user asked
        to stop, and whatever the play raises. After any of them, no other node is touched.
        """
        return tuple(turn for step in passes for turn in self._run_pass(step))

    def _run_pass(self, step: Pass) -> Iterator[Turn]:
        snapshot, changed = self.probe(), set[str]()
        while waiting := pending_nodes(step, snapshot := self._wait_for_answer(step, snapshot)):
            node = _next_node(waiting, snapshot)
            if node in changed:  # its process is just restarting and tells no version; it is never touched twice
                snapshot = self._wait_until_back(Turn(step, node))
                continue
            self._stop_if_asked(waiting)
            snapshot = self._wait_for_gate(step, node, snapshot)
            turn = Turn(step, node, self._already_failing(snapshot, node))
            if step.stops_etcd and leader(snapshot) == node:
                assert self.step_down is not None  # noqa: S101 - required where a pass stops etcd
                self.step_down(snapshot, node)
            with self.step(str(turn), nodes=[node], kind=step.name):
                self.play(turn)
                snapshot = self._wait_until_back(turn)
            changed.add(node)
            yield turn

    def _wait_for_answer(self, step: Pass, snapshot: Snapshot) -> Snapshot:
        """Wait until a node that is to be changed answers: a busy one may answer too late once."""

        def judge(seen: Snapshot) -> Sequence[Finding]:
            waiting = pending_nodes(step, seen)
            if not waiting or any(is_known(seen, name) for name in waiting):
                return ()
            return (Finding("rolling.known", waiting[0], "unknown", "it did not answer"),)

        return self._wait(judge, self.gate_wait, snapshot)[0]

    def _wait_for_gate(self, step: Pass, node: str, snapshot: Snapshot) -> Snapshot:
        """Wait until the node may be touched; Refused when its gate stays closed."""

        def judge(seen: Snapshot) -> Sequence[Finding]:
            self._stop_if_asked(pending_nodes(step, seen))
            return gate.gate_before(seen, node, allow_degraded=self.allow_degraded, ignore=step.fixes, restart=True)

        snapshot, blocking = self._wait(judge, self.gate_wait, snapshot)
        hint = f"{node} was not touched. For details: cpkit gate before {node}"
        raise_blocking(blocking, f"{node} may not be touched now", hint)
        return snapshot

    def _wait_until_back(self, turn: Turn) -> Snapshot:
        """Wait until the node has its change and is healthy."""

        def judge(seen: Snapshot) -> Sequence[Finding]:
            findings = gate.gate_after(seen, turn.node, ignore=turn.ignore)
            if not is_known(seen, turn.node) or turn.step.done(seen, turn.node):
                return findings
            return (*findings, Finding("rolling.done", turn.node, "fail", "the playbook succeeded without the change"))

        snapshot, blocking = self._wait(judge, self.back_wait, self.probe())
        hint = f"No other node was touched. See: cpkit health\n  {SLOW_HOSTS}"
        raise_blocking(blocking, f"{turn}: the node is not back", hint, failed=CpkitError)
        return snapshot

    def _wait(
        self, judge: Callable[[Snapshot], Sequence[Finding]], timeout: float, snapshot: Snapshot
    ) -> tuple[Snapshot, list[Finding]]:
        """Probe again until nothing blocks or the time is up; the last snapshot, and what blocks in it."""
        looks = chain([snapshot], iter(self.probe, None))
        seen, findings = wait_until_healthy(lambda: next(looks), judge, deadline=timeout, pause=self.pause)
        return seen, [found for found in findings if found.blocks]

    def _already_failing(self, snapshot: Snapshot, node: str) -> frozenset[str]:
        """In a degraded cluster, the node's checks that fail before the change; they do not count after it."""
        findings = gate.gate_after(snapshot, node) if self.allow_degraded else ()
        return frozenset(found.check for found in findings if found.blocks and found.check in CHECKS)

    def _stop_if_asked(self, waiting: Sequence[str]) -> None:
        if self.halt.asked:
            hint = f"Still to do: {', '.join(waiting)}. Run the same command again to resume."
            raise Interrupted(f"stopped before {waiting[0]}, as you asked", hint=hint)


def pending_nodes(step: Pass, snapshot: Snapshot) -> tuple[str, ...]:
    """The nodes that are not known to be done, in order: etcd's leader last.

    A node that is down comes first, as no other may be touched before it is back.
    """
    nodes = [name for name in snapshot.control_plane if not (is_known(snapshot, name) and step.done(snapshot, name))]
    return tuple(sorted(nodes, key=lambda name: (not _is_down(snapshot, name), name == leader(snapshot))))


def _is_down(snapshot: Snapshot, node: str) -> bool:
    host = snapshot.nodes[node].host
    needed = [unit for name, unit in host.units.items() if name not in {POLICY_UNIT, RELAY_UNIT}] if host else []
    return not all(unit.running for unit in needed)


def is_known(snapshot: Snapshot, node: str) -> bool:
    """Whether a node answered."""
    return snapshot.nodes[node].host is not None


def _next_node(waiting: Sequence[str], snapshot: Snapshot) -> str:
    """The first node that answered; one that did not is never taken for done, and never touched."""
    for name in waiting:
        if is_known(snapshot, name):
            return name
    facts = snapshot.nodes[waiting[0]]
    raise Unreachable(f"unknown whether it is done: {facts.error}", node=facts.name, hint=facts.hint)
