"""Runs of the past, read from their directories."""

import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from cpkit.errors import UsageError
from cpkit.paths import state_dir
from cpkit.runs.run import is_running

ENDS = {"done", "failed", "interrupted"}
Event = Mapping[str, Any]


@dataclass(frozen=True)
class RunStep:
    """A step of a run."""

    name: str
    nodes: tuple[str, ...]  # that it changed; none if it was about the cluster
    kind: str  # what it did, the same on every node
    began: float
    ended: float
    outcome: str

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    @property
    def node(self) -> str:
        """The node that it changed, "" if it was not about one."""
        return self.nodes[0] if len(self.nodes) == 1 else ""


@dataclass(frozen=True)
class LeaderChange:
    """etcd's leader, as the run saw it from a time on."""

    at: float
    node: str
    term: int


@dataclass(frozen=True)
class RunRecord:
    """A run read from its directory; times are seconds since the epoch."""

    directory: Path
    operation: str
    owner: str
    began: float
    ended: float  # now, if it is running
    outcome: str  # done, failed, interrupted, killed or running
    reason: str
    hint: str
    steps: tuple[RunStep, ...]
    changed: Mapping[str, int]  # host -> tasks that changed something on it
    leaders: tuple[LeaderChange, ...]
    command: str  # the equivalent ansible-playbook command
    report: Event

    @property
    def name(self) -> str:
        return self.directory.name

    @property
    def cluster(self) -> str:
        return self.directory.parent.parent.name

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    @property
    def turns(self) -> tuple[RunStep, ...]:
        """The steps that changed one node each."""
        return tuple(step for step in self.steps if step.node)

    @property
    def availability(self) -> Event:
        """The API's availability during the run, as in report.json; empty without any."""
        return self.report.get("availability") or {}


def read_events(directory: Path) -> Iterator[Event]:
    """Read a run's journal; skip a line that a crash truncated."""
    try:
        lines = (directory / "run.jsonl").read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        with suppress(ValueError):
            event = json.loads(line)
            if isinstance(event, dict) and {"at", "event"} <= event.keys():
                yield event


def _ended_step(started: Event, ended: float, outcome: str) -> RunStep:
    name = str(started["step"])
    nodes, kind = tuple(started.get("nodes", ())), started.get("kind", name)
    if "nodes" not in started:  # as in journals of earlier versions, where the name alone tells the node
        what, on, node = name.rpartition(" on ")
        nodes, kind = ((node,), what) if on and " " not in node else ((), name)
    return RunStep(name, nodes, kind, started["at"], ended, outcome)


def read_run(directory: Path) -> RunRecord | None:
    """Read a run; None when none ever started in this directory."""
    events = list(read_events(directory))
    if not events:
        return None
    first, last = events[0], events[-1]
    started: dict[str, Event] = {}
    steps, leaders, changed = [], [], Counter[str]()
    for event in events:
        at, kind = event["at"], event["event"]
        if kind == "started":
            started[event["step"]] = event
        elif kind in ENDS and event.get("step") in started:
            steps.append(_ended_step(started.pop(event["step"]), at, kind))
        elif kind == "leader":
            leaders.append(LeaderChange(at, event["node"], event["term"]))
        elif kind == "host" and event["state"] == "changed":
            changed[event["host"]] += 1
    reason, hint = last.get("message", ""), last.get("hint", "")
    if last["event"] == "ended":
        outcome = last["outcome"]
    elif is_running(directory.parent.parent.name, first.get("pid", 0)):
        outcome = "running"
    else:
        outcome, hint = "killed", "Run the same command again to resume."
        reason = f"its process died during: {list(started)[-1]}" if started else "its process died"
    ended = time.time() if outcome == "running" else last["at"]
    steps += [_ended_step(event, ended, outcome) for event in started.values()]
    report: Event = {}
    with suppress(OSError, ValueError):
        report = json.loads((directory / "report.json").read_text())
    return RunRecord(
        directory=directory,
        operation=first.get("operation", ""),
        owner=first.get("owner", ""),
        began=first["at"],
        ended=ended,
        outcome=outcome,
        reason=reason,
        hint=hint,
        steps=tuple(sorted(steps, key=lambda step: step.began)),
        changed={} if report.get("dry_run") else dict(sorted(changed.items())),
        leaders=tuple(leaders),
        command=next((each["command"] for each in (report, *events) if each.get("command")), ""),
        report=report,
    )


def run_directories(cluster: str = "") -> list[Path]:
    """Find the runs of a cluster, or of all clusters, newest first."""
    found = (state_dir() / "clusters").glob(f"{cluster or '*'}/runs/*/run.jsonl")
    return sorted((path.parent for path in found), key=lambda each: each.name, reverse=True)


def list_runs(cluster: str = "", limit: int = 0) -> tuple[RunRecord, ...]:
    """Read the newest runs, newest first; all of them without a limit."""
    records = (record for directory in run_directories(cluster) if (record := read_run(directory)))
    return tuple(islice(records, limit or None))


def find_run(name: str, cluster: str = "") -> RunRecord:
    """Find a run by its name or the beginning of it; the newest one without a name."""
    chosen = [each for each in run_directories(cluster) if each.name.startswith(name)]
    if name and len(chosen) > 1:
        raise UsageError(
            f"{name!r} may be {_join_names(chosen)}", hint="Give more of the name, or the cluster with -i."
        )
    record = read_run(chosen[0]) if chosen else None
    if record is None:
        what = f"run {name!r}" if name else "run"
        raise UsageError(f"there is no {what} of {cluster or 'any cluster'}", hint="List all runs: cpkit runs list")
    return record


def _join_names(directories: Sequence[Path]) -> str:
    return ", ".join(each.name for each in directories[:5]) + (" and others" if len(directories) > 5 else "")


TARGET_AGE = 24 * 3600.0  # seconds


def unfinished_target(cluster: str, operation: str) -> Event | None:
    """Return the `target` event of an operation's last run that had one, unless `finished` follows it.

    For changes whose goal is not visible in the cluster, as a rotation or a restart. One from days ago was finished by
    somebody else, or is to begin anew.
    """
    for directory in run_directories(cluster):
        if directory.name.endswith(f"Z-{operation}"):
            events = {event["event"]: event for event in read_events(directory)}
            if target := events.get("target"):
                return None if "finished" in events or time.time() - target["at"] > TARGET_AGE else target
    return None
