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

REACH_TIMEOUT = 120.0  # seconds for all hosts together; each connection times out sooner


@dataclass(frozen=True)
class Plays:
    """Runs playbooks on a cluster, and records them in a run's journal."""

    cluster: Cluster
    run: Run
    listener: Listener
    keep_open: tuple[int, ...] = ()  # file descriptors that ansible-playbook inherits

    @property
    def step(self) -> Step:
        """A context manager that records a step in the journal and shows its progress."""
        return step_reporter(self.run, self.listener)

    def play(self, playbook: str, *, limit: str = "", tags: str = "", **variables: object) -> None:
        self.apply(ansible.play_on(self.cluster, playbook, limit=limit, tags=tags, **variables))

    def change_node(self, turn: Turn, **variables: object) -> None:
        """Run a pass's playbook on the turn's hosts, with these variables in addition to those of the pass."""
        change = turn.change
        engine = {"gate_asked": True, "gate_ignore": sorted(turn.ignore), "rolling_hosts": list(turn.nodes)}
        limit = ",".join(dict.fromkeys((*change.include, *turn.nodes)))
        self.play(change.playbook, limit=limit, tags=change.tags, **{**variables, **change.variables, **engine})

    def apply(self, play: ansible.Play) -> ansible.Outcome:
        """Run a play, and raise its first failure."""

        def on_event(event: ansible.Event) -> None:
            fields = {key: value for key, value in event.items() if key not in {"event", "at", "diff"}}
            with suppress(OSError):  # a full disk must not stop Ansible halfway
                self.run.write(event["event"], **fields)
            self.listener.event(event)

        keep_open = (self.run.lock, *self.keep_open)
        outcome = ansible.run(play, log=self.run.log, on_event=on_event, keep_open=keep_open)
        if outcome.failures:
            error = ansible.failure(outcome)
            if not isinstance(error, Locked | Refused):
                error.hint = f"Fix the cause, then run the same command again to resume.\n  Log: {self.run.log}"
            raise error
        return outcome

    def release_lock(self, play: ansible.Play) -> None:
        """Release the cluster lock. A failure is only logged."""
        unlock = replace(play, playbook="unlock.yml", check=False, diff=False, tags="")
        try:
            ansible.run(unlock, log=self.run.log, on_event=lambda _: None)
        except CpkitError as error:
            self.run.write("error", step="unlock", message=str(error))

    @contextmanager
    def unlocked_at_a_failure(self, play: ansible.Play) -> Iterator[None]:
        """Release the lock if the block fails, for playbooks that take it themselves and release it at their end."""
        try:
            yield
        except CpkitError:
            self.release_lock(play)
            raise

    @contextmanager
    def locked(self, limit: str = "", *, check: bool = False) -> Iterator[None]:
        """Hold the cluster lock on some or all nodes. An interrupted run keeps it, so that it can resume."""
        lock = replace(ansible.play_on(self.cluster, "lock.yml", limit=limit), check=check)
        with self.unlocked_at_a_failure(lock):
            self.apply(lock)
            yield
        self.apply(replace(lock, playbook="unlock.yml"))


def apply_roles(plays: Plays, play: ansible.Play) -> ansible.Outcome:
    """Run a play, and continue without unreachable workers, or without a load balancer if another is left."""
    workers = {node.name: node for node in plays.cluster.workers}
    balancers, lost = {node.name: node for node in plays.cluster.load_balancers}, set[str]()
    while True:
        try:
            return plays.apply(play.without(lost))
        except CpkitError as error:
            left = workers if error.node in workers else balancers if len(balancers) > 1 else {}
            if error.node in left and _is_lost(left[error.node], error):
                del left[error.node]
                # A rack or switch failure takes many hosts at once, and the play would restart for each of them.
                for name, why in {error.node: error, **_unreachable([*workers.values()])}.items():
                    workers.pop(name, None)
                    lost.add(name)
                    plays.listener.say(f"{why}; continuing without it")
                continue
            if not play.check:
                plays.release_lock(play)
            raise


def _is_lost(node: Node, error: CpkitError) -> bool:
    """Whether a host is unreachable. If it loses power during a task, Ansible reports only a failed task."""
    return error.code == Exit.UNKNOWN or bool(_unreachable([node]))


def _unreachable(nodes: Sequence[Node]) -> dict[str, Unreachable]:
    def reach(node: Node) -> None:
        with connect(node):
            pass

    results = fan_out(nodes, reach, deadline=REACH_TIMEOUT)
    return {name: error for name, error in results.items() if isinstance(error, Unreachable)}
