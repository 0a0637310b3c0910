"""Run playbooks within a run."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from cpkit import ansible
from cpkit.change.rolling import Turn
from cpkit.errors import CpkitError, Exit, Locked, Refused, Unreachable
from cpkit.inventory.cluster import Cluster, Node
from cpkit.runs.run import Listener, Run, Step, step_reporter
from cpkit.ssh import connect, fan_out

REACH_TIMEOUT = 120.0  # seconds for all machines together; each gives up sooner


@dataclass(frozen=True)
class Plays:
    """Runs the plays of one run on a cluster."""

    cluster: Cluster
    run: Run
    listener: Listener
    keep_open: tuple[int, ...] = ()  # descriptors that the plays inherit

    @property
    def step(self) -> Step:
        """Journals and shows a step while its block runs."""
        return step_reporter(self.run, self.listener)

    def play(self, playbook: str, *, limit: str = "", tags: str = "", **variables: object) -> None:
        self.apply(ansible.play_on(self.cluster, playbook, limit=limit, tags=tags, **variables))

    def change_node(self, turn: Turn, *, tags: str = "", **variables: object) -> None:
        """Run the playbook of a pass on one node; these variables are added to those of the pass."""
        given = {**variables, **turn.step.variables, "gate_ignore": sorted(turn.ignore)}
        self.play(turn.step.playbook, limit=turn.node, tags=tags, **given)

    def apply(self, play: ansible.Play) -> ansible.Outcome:
        """Run a play, and raise its first failure."""

        def on_event(event: ansible.Event) -> None:
            fields = {key: value for key, value in event.items() if key not in {"event", "at", "diff"}}
            with suppress(OSError):  # a full disk must not stop Ansible half-way
                self.run.write(event["event"], **fields)
            self.listener.event(event)

        keep_open = (self.run.lock, *self.keep_open)
        outcome = ansible.run(play, log=self.run.log, on_event=on_event, keep_open=keep_open)
        if outcome.failures:
            error = ansible.failure(outcome)
            if not isinstance(error, Locked | Refused):
                error.hint = f"Fix it and run the same command again: it resumes.\n  Log: {self.run.log}"
            raise error
        return outcome

    def release_lock(self, play: ansible.Play) -> None:
        """Release the cluster's lock; a failure is only logged."""
        unlock = replace(play, playbook="unlock.yml", check=False, diff=False, tags="")
        try:
            ansible.run(unlock, log=self.run.log, on_event=lambda _: None)
        except CpkitError as error:
            self.run.write("error", step="unlock", message=str(error))

    @contextmanager
    def unlocked_at_a_failure(self, play: ansible.Play) -> Iterator[None]:
        """For plays that take the lock themselves and release it only at their end."""
        try:
            yield
        except CpkitError:
            self.release_lock(play)
            raise

    @contextmanager
    def locked(self, limit: str = "", *, check: bool = False) -> Iterator[None]:
        """Hold the cluster's lock on all nodes or some; an interrupted run keeps it, and can resume."""
        lock = replace(ansible.play_on(self.cluster, "lock.yml", limit=limit), check=check)
        with self.unlocked_at_a_failure(lock):
            self.apply(lock)
            yield
        self.apply(replace(lock, playbook="unlock.yml"))


def apply_roles(plays: Plays, play: ansible.Play) -> ansible.Outcome:
    """Run the roles; continue without a worker that is lost, or a load balancer while another one is left."""
    workers = {node.name: node for node in plays.cluster.workers}
    balancers, lost = {node.name: node for node in plays.cluster.load_balancers}, set[str]()
    while True:
        try:
            return plays.apply(play.without(lost))
        except CpkitError as error:
            left = workers if error.node in workers else balancers if len(balancers) > 1 else {}
            if error.node in left and _is_lost(left[error.node], error):
                del left[error.node]
                # With a rack or a switch many go at once, and the roles would begin again for each.
                for name, why in {error.node: error, **_unreachable([*workers.values()])}.items():
                    workers.pop(name, None)
                    lost.add(name)
                    plays.listener.say(f"{why}; continuing without it")
                continue
            if not play.check:
                plays.release_lock(play)
            raise


def _is_lost(node: Node, error: CpkitError) -> bool:
    """Whether a node is unreachable; one that loses its power in the middle of a task only fails that task."""
    return error.code == Exit.UNKNOWN or bool(_unreachable([node]))


def _unreachable(nodes: Sequence[Node]) -> dict[str, Unreachable]:
    def reach(node: Node) -> None:
        with connect(node):
            pass

    found = fan_out(nodes, reach, deadline=REACH_TIMEOUT)
    return {name: error for name, error in found.items() if isinstance(error, Unreachable)}
