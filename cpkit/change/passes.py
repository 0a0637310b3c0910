"""Make passes on a cluster: playbooks, etcd's leadership and the API's monitor for the engine."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from cpkit.availability import Monitor
from cpkit.change.members import hand_over_leadership, members_over_ssh
from cpkit.change.plays import Plays
from cpkit.change.rolling import GATE_TIMEOUT, Engine, Halt, Pass, Turn
from cpkit.errors import CpkitError, Locked
from cpkit.health.checks import raise_blocking, wait_until_healthy
from cpkit.health.gate import gate_before
from cpkit.health.maintenance import next_leader
from cpkit.health.quorum import leader
from cpkit.runs.run import Step
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot


def run_passes(
    plays: Plays,
    passes: Sequence[Pass],
    halt: Halt,
    *,
    change: Callable[[Turn], None] | None = None,
    restarts: Monitor | None = None,
    probe: Callable[[], Snapshot] | None = None,
    allow_degraded: bool = False,
) -> tuple[Turn, ...]:
    """Make passes on one node at a time; `change` plays a turn where its playbook needs more than the pass names.

    The monitor of passes that restart API servers does not count what fails on the node that is being changed.
    """

    def play(turn: Turn) -> None:
        if restarts:
            restarts.restarting(turn.node)
        try:
            (change or plays.change_node)(turn)
        except CpkitError as error:
            raise explain_stop(error, turn.node) from None

    return Engine(
        probe=probe or collect_and_log_leader(plays),
        play=play,
        step=_clear_restarting(restarts, plays.step) if restarts else plays.step,
        halt=halt,
        allow_degraded=allow_degraded,
        step_down=_leader_step_down(plays),
    ).run(passes)


def prepare_restart(plays: Plays, node: str) -> None:
    """Wait until a control-plane node may go down outside of a pass, and have another one lead etcd."""
    judge = partial(gate_before, node=node, restart=True)
    snapshot, found = wait_until_healthy(collect_and_log_leader(plays), judge, deadline=GATE_TIMEOUT)
    raise_blocking(found, f"{node} may not be touched now", f"For details: cpkit gate before {node}")
    if leader(snapshot) == node and (to := next_leader(snapshot, node)):
        hand_over_leadership(members_over_ssh(plays.cluster), snapshot, to)
        plays.listener.say(f"etcd's leadership moved from {node} to {to}")


def explain_stop(error: CpkitError, node: str) -> CpkitError:
    """Add to an error what state it leaves the cluster in."""
    if not isinstance(error, Locked):
        error.hint = (
            f"The run stopped at {node}; no other node was touched, and the others serve the cluster.\n"
            "  See: cpkit health. Fix the cause, then run the same command again to resume.\n"
            f"  {error.hint.splitlines()[-1].strip() if error.hint else ''}"
        ).rstrip()
    return error


def collect_and_log_leader(plays: Plays) -> Callable[[], Snapshot]:
    """A look at the cluster that journals etcd's leader whenever it is another one, or chosen anew."""
    last: tuple[str, int] | None = None

    def look() -> Snapshot:
        nonlocal last
        snapshot = collect(plays.cluster)
        seen = (leader(snapshot), raft_term(snapshot))
        if seen != last and seen[0]:
            plays.run.write("leader", node=seen[0], term=seen[1])
            last = seen
        return snapshot

    return look


def _leader_step_down(plays: Plays) -> Callable[[Snapshot, str], None]:
    """How leadership leaves a node whose member is to stop, as a step of the run; it stays where nobody may take it."""

    def step_down(snapshot: Snapshot, node: str) -> None:
        to = next_leader(snapshot, node)
        if not to:
            return
        with plays.step(f"Hand etcd's leadership from {node} to {to}", nodes=[node]):
            moved = hand_over_leadership(members_over_ssh(plays.cluster), snapshot, to)
            plays.run.write("handover", node=to, seconds=round(moved.seconds, 3))

    return step_down


def raft_term(snapshot: Snapshot) -> int:
    """The newest raft term that any member knows; each is a leader that was chosen anew."""
    return max((term for status in snapshot.etcd.statuses.values() for term in status.terms), default=0)


def _clear_restarting(monitor: Monitor, step: Step) -> Step:
    """Steps at whose end the monitor stops to treat a node as being restarted."""

    @contextmanager
    def ended(name: str, *, nodes: Iterable[str] = (), kind: str = "") -> Iterator[None]:
        try:
            with step(name, nodes=nodes, kind=kind):
                yield
        finally:
            monitor.restarting("")

    return ended
