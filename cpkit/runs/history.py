"""Read past runs from their directories."""

import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping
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
    nodes: tuple[str, ...]  # the nodes that it changed; empty for a cluster-wide step
    kind: str  # the step's description without its node
    began: float
    ended: float
    outcome: str

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    @property
    def node(self) -> str:
        """The node that the step changed, or "" unless it changed exactly one."""
        return self.nodes[0] if len(self.nodes) == 1 else ""


@dataclass(frozen=True)
class LeaderChange:
    """A new etcd leader, and when the run first saw it."""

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
    ended: float  # the current time, if the run is active
    outcome: str  # done, failed, interrupted, killed or running
    reason: str
    hint: str
    steps: tuple[RunStep, ...]
    changed: Mapping[str, int]  # host -> number of tasks that changed it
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
        """API availability during the run, as in report.json. Empty if it was not measured."""
        return self.report.get("availability") or {}


def read_events(directory: Path) -> Iterator[Event]:
    """Read a run's journal, skipping lines that a crash truncated."""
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
    if "nodes" not in started:  # in journals of earlier releases, only the step's name has the node
        what, on, node = name.rpartition(" on ")
        nodes, kind = ((node,), what) if on and " " not in node else ((), name)
    return RunStep(name, nodes, kind, started["at"], ended, outcome)


def read_run(directory: Path) -> RunRecord | None:
    """Read a run, or return None if no run started in this directory."""
    events = list(read_events(directory))
    if not events:
        return None
    first, last = events[0], events[-1]
    started: dict[str, Event] = {}
    steps, leaders, changed = [], list[LeaderChange](), Counter[str]()
    for event in events:
        at, kind = event["at"], event["event"]
        if kind == "started":
            started[event["step"]] = event
        elif kind in ENDS and event.get("step") in started:
            steps.append(_ended_step(started.pop(event["step"]), at, kind))
        elif kind == "leader":
            if not leaders or (leaders[-1].node, leaders[-1].term) != (event["node"], event["term"]):
                leaders.append(LeaderChange(at, event["node"], event["term"]))  # every pass records the leader again
        elif kind == "host" and event["state"] == "changed":
            changed[event["host"]] += 1
    reason, hint = last.get("message", ""), last.get("hint", "")
    if last["event"] == "ended":
        outcome = last["outcome"]
    elif is_running(directory.parent.parent.name, first.get("pid", 0)):
        outcome = "running"
    else:
        outcome, hint = "killed", "Run the same command again to resume."
        reason = f"the process died during: {list(started)[-1]}" if started else "the process died"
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
        command=next((entry["command"] for entry in (report, *events) if entry.get("command")), ""),
        report=report,
    )


def run_directories(cluster: str = "") -> list[Path]:
    """Find the runs of a cluster, or of all clusters, newest first."""
    journals = (state_dir() / "clusters").glob(f"{cluster or '*'}/runs/*/run.jsonl")
    return sorted((path.parent for path in journals), key=lambda directory: directory.name, reverse=True)


def list_runs(cluster: str = "", limit: int = 0) -> tuple[RunRecord, ...]:
    """Read up to `limit` runs, newest first. A limit of 0 reads all of them."""
    records = (record for directory in run_directories(cluster) if (record := read_run(directory)))
    return tuple(islice(records, limit or None))


def find_run(name: str, cluster: str = "") -> RunRecord:
    """Find a run by its name or a prefix of it. Without a name, return the newest run."""
    matches = [directory for directory in run_directories(cluster) if directory.name.startswith(name)]
    if name and len(matches) > 1:
        names = ", ".join(directory.name for directory in matches[:5]) + (" and others" if len(matches) > 5 else "")
        hint = "Use a longer prefix, or select the cluster with -i."
        raise UsageError(f"{name!r} matches several runs: {names}", hint=hint)
    record = read_run(matches[0]) if matches else None
    if record is None:
        what = f"run {name!r}" if name else "run"
        raise UsageError(f"no {what} found for {cluster or 'any cluster'}", hint="List all runs: cpkit runs list")
    return record


TARGET_AGE = 24 * 3600.0  # seconds


def unfinished_target(cluster: str, operation: str) -> Event | None:
    """Return the operation's most recent `target` event, unless that run also has a `finished` event.

    This resumes changes whose goal is not visible in the cluster, such as a rotation or a restart. A target older than
    TARGET_AGE is ignored: someone else has finished the change, or it should start over.
    """
    for directory in run_directories(cluster):
        if directory.name.endswith(f"Z-{operation}"):
            events = {event["event"]: event for event in read_events(directory)}
            if target := events.get("target"):
                return None if "finished" in events or time.time() - target["at"] > TARGET_AGE else target
    return None
