"""Connect the rolling engine to a real cluster: playbooks, drains, etcd leadership, and the availability monitor."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from cpkit.availability import Monitor
from cpkit.change import drain
from cpkit.change.members import hand_over_leadership, members_over_ssh
from cpkit.change.plays import Plays
from cpkit.change.rolling import Engine, Halt, Pass, Turn
from cpkit.errors import CpkitError, Locked
from cpkit.health.maintenance import next_leader
from cpkit.health.quorum import leader
from cpkit.runs.run import Step
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot

NOT_OPERATOR = "app!=cpkit-operator"  # the operator may be running this change, and its Pod outlives a kubelet restart


def run_passes(
    plays: Plays,
    passes: Sequence[Pass],
    halt: Halt,
    *,
    change: Callable[[Turn], None] | None = None,
    restarts: Monitor | None = None,
    probe: Callable[[], Snapshot] | None = None,
    allow_degraded: bool = False,
    drain_timeout: float | None = None,
) -> tuple[Turn, ...]:
    """Run passes on the cluster. Use `change` if a turn needs more than its pass's playbook and variables.

    The `restarts` monitor ignores failures of the API server on the node that is being changed.
    """

    def play(turn: Turn) -> None:
        if restarts and turn.change.disruptive:
            restarts.restarting(turn.node)
        try:
            (change or plays.change_node)(turn)
        except CpkitError as error:
            raise _explain_stop(error, error.node if error.node in turn.nodes else turn.node) from None

    return Engine(
        probe=probe or collect_and_log_leader(plays),
        play=play,
        step=_clear_restarting(restarts, plays.step) if restarts else plays.step,
        halt=halt,
        allow_degraded=allow_degraded,
        step_down=lambda snapshot, node: _transfer_leadership(plays, snapshot, node),
        drainer=ApiDrainer(plays, halt, drain_timeout),
    ).run(passes)


@dataclass(frozen=True)
class ApiDrainer:
    """Drains nodes through the eviction API, and only when the Pods of all earlier drains run again."""

    plays: Plays
    halt: Halt
    timeout: float | None

    def drain(self, nodes: Sequence[str]) -> None:
        cluster = self.plays.cluster
        drain.require_evicted_back(cluster, timeout=self.timeout, besides=nodes)  # those of an earlier run
        drain.note_ready_pods(cluster, nodes)
        drain.drain(cluster, nodes, self.plays.listener, timeout=self.timeout, selector=NOT_OPERATOR, halt=self.halt)

    def uncordon_on_failure(self, nodes: Sequence[str]) -> AbstractContextManager[None]:
        """A failed change has been rolled back. After Ctrl-C it may be half done, so the nodes stay drained."""
        return drain.uncordon_on_failure(self.plays.cluster, nodes, errors=(CpkitError,))

    def uncordon(self, nodes: Sequence[str]) -> None:
        drain.uncordon(self.plays.cluster, nodes)
        drain.require_evicted_back(self.plays.cluster, timeout=self.timeout)


def _explain_stop(error: CpkitError, node: str) -> CpkitError:
    """Add to an error the state in which it leaves the cluster."""
    if not isinstance(error, Locked):
        error.hint = (
            f"The run stopped at {node}. The remaining hosts were not changed, and continue to serve the cluster.\n"
            "  See: cpkit health. Fix the cause, then run the same command again to resume.\n"
            f"  {error.hint.splitlines()[-1].strip() if error.hint else ''}"
        ).rstrip()
    return error


def collect_and_log_leader(plays: Plays) -> Callable[[], Snapshot]:
    """Return a probe that records every etcd leader election in the journal."""
    last: tuple[str, int] | None = None

    def probe() -> Snapshot:
        nonlocal last
        snapshot = collect(plays.cluster)
        current = (leader(snapshot), raft_term(snapshot))
        if current != last and current[0]:
            plays.run.write("leader", node=current[0], term=current[1])
            last = current
        return snapshot

    return probe


def _transfer_leadership(plays: Plays, snapshot: Snapshot, node: str) -> None:
    """Move etcd leadership away from a node, if another member can take it."""
    if successor := next_leader(snapshot, node):
        with plays.step(f"Transfer etcd leadership from {node} to {successor}", nodes=[node]):
            transfer = hand_over_leadership(members_over_ssh(plays.cluster), snapshot, successor)
            plays.run.write("handover", node=successor, seconds=round(transfer.seconds, 3))


def raft_term(snapshot: Snapshot) -> int:
    """Return the highest Raft term of any member. Each leader election starts a new term."""
    return max((term for status in snapshot.etcd.statuses.values() for term in status.terms), default=0)


def _clear_restarting(monitor: Monitor, step: Step) -> Step:
    """Wrap steps so that the monitor counts all failures again when one ends."""

    @contextmanager
    def wrapped(name: str, *, nodes: Iterable[str] = (), kind: str = "") -> Iterator[None]:
        try:
            with step(name, nodes=nodes, kind=kind):
                yield
        finally:
            monitor.restarting("")

    return wrapped
