"""cpkit runs and unlock."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cpkit.cli.options import (
    AskBecomePassOption,
    InventoryOption,
    OutputOption,
    YesOption,
    confirm_with,
    echo,
    examples,
    load_cluster,
    new_app,
    print_result,
    run_view,
)
from cpkit.errors import UsageError

if TYPE_CHECKING:
    from cpkit.runs.history import RunRecord


runs_app = new_app(
    """Show the history and results of previous runs.

Every command that changes a cluster leaves a run directory on this machine, even if the command is killed."""
)
RunArgument = Annotated[
    str, typer.Argument(metavar="[RUN]", help="Run name, or a prefix of it.", show_default="the latest run")
]
MARKS = {"done": "✓", "failed": "✗", "interrupted": "■", "killed": "✗", "running": "…"}


@runs_app.command(
    name="list",
    epilog=examples("cpkit runs list", "cpkit runs list -i prod --limit 5", "cpkit runs list -i prod -o json"),
)
def list_(
    inventory: InventoryOption = "",
    *,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Maximum number of runs to list, or 0 for all.")
    ] = 20,
    output: OutputOption = "table",
) -> None:
    """List the runs of a cluster, or of all clusters, newest first."""
    from cpkit.runs.history import list_runs, run_directories

    cluster = _cluster_name(inventory)
    records, count = list_runs(cluster, limit), len(run_directories(cluster))
    if output == "json":
        echo(json.dumps([_summary_json(each) for each in records], indent=2))
        return
    if not records:
        echo(f"There is no run of {cluster or 'any cluster'} on this machine.")
        return
    echo(f"{'RUN':36} {'CLUSTER':12} {'OUTCOME':13} {'TOOK':>9}  FAILED REQUESTS")
    for each in records:
        outcome = f"{MARKS[each.outcome]} {each.outcome}"
        echo(f"{each.name:36} {each.cluster:12} {outcome:13} {_duration(each):>9}  {_failed(each.availability)}")
    if count > len(records):
        echo(f"{count - len(records)} older: cpkit runs list --limit 0")


@runs_app.command(
    epilog=examples("cpkit runs show", "cpkit runs show 20261124T225607 -i prod", "cpkit runs show -i prod -o json")
)
def show(run: RunArgument = "", inventory: InventoryOption = "", *, output: OutputOption = "table") -> None:
    """Show a run's steps, its errors, and API availability during the run."""
    from cpkit.runs.history import find_run

    record = find_run(run, _cluster_name(inventory))
    if output == "json":
        echo(json.dumps(_run_json(record), indent=2, default=str))
    else:
        echo("\n".join(_format_run(record)))


@runs_app.command(
    epilog=examples("cpkit runs report -i prod", "cpkit runs report 20261124T225607 --file /tmp/upgrade.html")
)
def report(
    run: RunArgument = "",
    inventory: InventoryOption = "",
    *,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            metavar="FILE",
            help="Path to write the report to.",
            show_default="report.html in the run directory",
        ),
    ] = None,
    output: OutputOption = "table",
) -> None:
    """Write an HTML report of a run, with a timeline of node changes and API availability."""
    from cpkit.runs.history import find_run
    from cpkit.runs.report import PAGE, write_report

    record = find_run(run, _cluster_name(inventory))
    path = file or record.directory / PAGE
    if path.is_dir():
        raise UsageError(f"{path} is a directory", hint=f"Name a file: --file {path / PAGE}")
    print_result(output, f"Report: {write_report(record, path)}", report=path)


def _cluster_name(inventory: str) -> str:
    """Read the cluster's name from its inventory; one whose inventory is gone is found by its name."""
    from cpkit.inventory.load import load_inventory
    from cpkit.runs.history import run_directories

    if not inventory or ("/" not in inventory and run_directories(inventory)):
        return inventory
    return load_inventory(inventory).name


def _summary_json(record: "RunRecord") -> dict[str, Any]:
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


def _run_json(record: "RunRecord") -> dict[str, Any]:
    return _summary_json(record) | {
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


def _format_run(record: "RunRecord") -> Iterator[str]:
    from cpkit.runs.report import format_duration, format_time

    yield f"{MARKS[record.outcome]} {record.operation} of {record.cluster}: {record.outcome}, {_duration(record)}"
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


def _duration(record: "RunRecord") -> str:
    from cpkit.runs.report import format_duration

    return format_duration(record.seconds)


def _failed(seen: Any) -> str:
    return f"{seen['failed']} of {seen['requests']}" if seen else "-"


def _iso(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")


unlock_app = new_app()


@unlock_app.command(epilog=examples("cpkit unlock -i prod", "cpkit unlock -i prod --yes"))
def unlock(
    inventory: InventoryOption,
    *,
    yes: YesOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Release a stale cluster lock left by a run that died.

    You do not need to unlock to resume your own run. First make sure that the other run is no longer active, because
    concurrent runs can break a cluster.
    """
    from cpkit.runs.cluster_lock import lock_holders, release_locks
    from cpkit.runs.report import format_time

    cluster = load_cluster(inventory, ask_become_pass)
    held = [holder for holder in lock_holders(cluster).values() if holder]
    if not held:
        print_result(output, f"{cluster.name} is not locked.", released=[])
        return
    lines = [
        f"  {each.node}: {each.owner}, since {format_time(each.since)}" if each.owner else f"  {each.node}: unknown"
        for each in held
    ]
    text = f"This releases the lock of {cluster.name}. Make sure that this run is dead:"
    confirm_with(run_view(), yes=yes)("\n".join([text, *lines]))
    release_locks(cluster, held)
    print_result(output, "The lock is released.", released=[each.node for each in held])
