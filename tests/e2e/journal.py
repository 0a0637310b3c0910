"""Read what a run has done from its journal, by roles, nodes and states. Task titles may change, so none is used."""

from dataclasses import dataclass, field
from enum import StrEnum

from cpkit.paths import ansible_root
from cpkit.runs.history import ENDS, read_events

Role = StrEnum("Role", sorted(path.name for path in (ansible_root() / "roles").iterdir()))


@dataclass
class Step:
    """A step of a run, with the Ansible events in it. Its outcome is empty until it ends."""

    kind: str
    nodes: list[str]
    outcome: str = ""
    events: list[dict] = field(default_factory=list)


def events_of(*runs):
    """Return the journal events of these run directories."""
    return [event for run in runs for event in read_events(run)]


def steps(events):
    """Group events by step, in the order in which the steps started."""
    started, running = [], []
    for event in events:
        if event["event"] == "started":
            started.append(Step(event["kind"], event["nodes"]))
            running.append(started[-1])
        elif event["event"] in ENDS:
            running.pop().outcome = event["event"]
        elif running:
            running[-1].events.append(event)
    return started


def turns(events):
    """Return the steps that ran a playbook for particular nodes."""
    return [step for step in steps(events) if step.nodes and any(event["event"] == "play" for event in step.events)]


def results(events, state="changed"):
    """Return (role, host) for each task that ended in this state, in order."""
    role, matches = "", []
    for event in events:
        if event["event"] == "task":
            role = event["role"]
        elif event["event"] == "host" and event["state"] == state:
            matches.append((role, event["host"]))
    return matches


def changed_hosts(events, role):
    """Return the hosts on which a role changed something."""
    return {host for changed_by, host in results(events) if changed_by == role}


def assert_changed_in_order(events, *roles):
    """Check that each role changed something, and was done on all nodes before the next one began."""
    changes = [role for role, _ in results(events) if role in roles]
    assert set(changes) == set(roles), changes
    assert changes == sorted(changes, key=roles.index), changes


def roles_started(events, *roles):
    """Return whether tasks of these roles have started in this order, possibly with other tasks in between."""
    remaining = (event["role"] for event in events if event["event"] == "task")
    return all(role in remaining for role in roles)


@dataclass(frozen=True)
class InTurn:
    """A point in a run: the n-th turn of a pass has started tasks of these roles."""

    kind: str
    number: int
    roles: tuple[str, ...]

    def __call__(self, events):
        taken = [turn for turn in turns(events) if turn.kind == self.kind]
        return len(taken) >= self.number and roles_started(taken[self.number - 1].events, *self.roles)


@dataclass(frozen=True)
class AfterPass:
    """A point in a run: the n-th cluster-wide step since the first turn of a pass has started."""

    kind: str
    number: int = 1

    def __call__(self, events):
        started = steps(events)
        first = next((index for index, step in enumerate(started) if step.kind == self.kind), len(started))
        return sum(not step.nodes for step in started[first:]) >= self.number
