"""Format run histories."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from cpkit.runs.history import RunRecord
from cpkit.runs.report import format_duration
from cpkit.text import format_time

MARKS = {"done": "✓", "failed": "✗", "interrupted": "■", "killed": "✗", "running": "…"}


def run_summary_json(record: RunRecord) -> dict[str, Any]:
    api = record.availability
    return {
        "cluster": record.cluster,
        "run": record.name,
        "operation": record.operation,
        "owner": record.owner,
        "began": _iso(record.began),
        "ended": None if record.outcome == "running" else _iso(record.ended),
        "seconds": round(record.seconds, 2),
        "outcome": record.outcome,
        "reason": record.reason,
        "changed": record.changed,
        "requests": api.get("requests"),
        "failed": api.get("failed"),
        "longest_gap": api.get("longest_gap"),
        "directory": str(record.directory),
    }


def run_json(record: RunRecord) -> dict[str, Any]:
    return run_summary_json(record) | {
        "hint": record.hint,
        "steps": [
            {
                "step": step.name,
                "node": step.node,
                "began": _iso(step.began),
                "seconds": round(step.seconds, 2),
                "outcome": step.outcome,
            }
            for step in record.steps
        ],
        "leaders": [asdict(change) | {"at": _iso(change.at)} for change in record.leaders],
        "command": record.command,
        "report": record.report or None,
    }


def runs_text(records: Sequence[RunRecord], total: int) -> str:
    lines = [f"{'RUN':36} {'CLUSTER':12} {'OUTCOME':13} {'TOOK':>9}  FAILED REQUESTS"]
    for run in records:
        outcome, duration = f"{MARKS[run.outcome]} {run.outcome}", format_duration(run.seconds)
        lines.append(f"{run.name:36} {run.cluster:12} {outcome:13} {duration:>9}  {_failed(run.availability)}")
    if total > len(records):
        lines.append(f"{total - len(records)} more. To list all runs: cpkit runs list --limit 0")
    return "\n".join(lines)


def run_lines(record: RunRecord) -> Iterator[str]:
    duration = format_duration(record.seconds)

    yield f"{MARKS[record.outcome]} {record.operation} of {record.cluster}: {record.outcome}, {duration}"
    yield f"  {format_time(record.began)}, by {record.owner}"
    if record.reason:
        yield f"  {record.reason}\n    {record.hint}".rstrip()
    yield "\nSteps:"
    for step in record.steps:
        yield f"  {MARKS[step.outcome]} {format_duration(step.seconds):>9}  {step.name}"
    if record.changed:
        yield f"\nChanged tasks: {', '.join(f'{host} {n}' for host, n in record.changed.items())}"
    if record.leaders:
        yield f"etcd leader: {' → '.join(change.node for change in record.leaders)}"
    api = record.availability
    if api:
        yield f"\nAPI availability: {_failed(api)} requests failed, longest gap {api['longest_gap']:.2f} s"
        kept = api["kept"]
        yield f"  on a persistent connection: {_failed(kept)} failed, longest gap {kept['longest_gap']:.2f} s"
    if followed := api.get("followed"):
        yield f"  a watch was closed {followed['cut']} times, longest gap {followed['longest_gap']:.2f} s"
    for node, probe in api.get("nodes", {}).items():
        restart = f", {probe['away']} more during its restart" if probe["away"] else ""
        yield f"  {node}: " + (f"{_failed(probe)} failed{restart}" if probe["reached"] else "unreachable from here")
    for finding in record.report.get("findings") or ():
        yield f"  {finding['level']:7} {finding['node'] or 'cluster'}  {finding['check']}: {finding['text']}"
    if record.command:
        yield f"\nEquivalent Ansible command: {record.command}"
    yield f"Run directory: {record.directory}"


def _failed(counts: Any) -> str:
    return f"{counts['failed']} of {counts['requests']}" if counts else "-"


def _iso(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")
