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
    seen = record.availability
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
        "requests": seen.get("requests"),
        "failed": seen.get("failed"),
        "longest_gap": seen.get("longest_gap"),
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
        "leaders": [asdict(each) | {"at": _iso(each.at)} for each in record.leaders],
        "command": record.command,
        "report": record.report or None,
    }


def runs_text(records: Sequence[RunRecord], total: int) -> str:
    lines = [f"{'RUN':36} {'CLUSTER':12} {'OUTCOME':13} {'TOOK':>9}  FAILED REQUESTS"]
    for run in records:
        outcome, duration = f"{MARKS[run.outcome]} {run.outcome}", format_duration(run.seconds)
        lines.append(f"{run.name:36} {run.cluster:12} {outcome:13} {duration:>9}  {_failed(run.availability)}")
    if total > len(records):
        lines.append(f"{total - len(records)} older: cpkit runs list --limit 0")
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
        yield f"\nTasks that changed something: {', '.join(f'{host} {n}' for host, n in record.changed.items())}"
    if record.leaders:
        yield f"etcd's leader: {' → '.join(each.node for each in record.leaders)}"
    seen = record.availability
    if seen:
        yield f"\nAPI availability: {_failed(seen)} requests failed, longest gap {seen['longest_gap']:.2f} s"
        kept = seen["kept"]
        yield f"  on a persistent connection: {_failed(kept)} failed, longest gap {kept['longest_gap']:.2f} s"
    if followed := seen.get("followed"):
        yield f"  a watch was closed {followed['cut']} times, longest gap {followed['longest_gap']:.2f} s"
    for node, each in seen.get("nodes", {}).items():
        restart = f", {each['away']} more during its restart" if each["away"] else ""
        yield f"  {node}: " + (f"{_failed(each)} failed{restart}" if each["reached"] else "unreachable from here")
    for each in record.report.get("findings") or ():
        yield f"  {each['level']:7} {each['node'] or 'cluster'}  {each['check']}: {each['text']}"
    if record.command:
        yield f"\nEquivalent Ansible command: {record.command}"
    yield f"Run directory: {record.directory}"


def _failed(seen: Any) -> str:
    return f"{seen['failed']} of {seen['requests']}" if seen else "-"


def _iso(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")
