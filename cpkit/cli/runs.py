"""cpkit runs and unlock."""

from pathlib import Path
from typing import Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import confirm_with, echo, print_json, print_result, run_view
from cpkit.errors import UsageError

runs_app = new_app(
    """Show the history and results of previous runs.

Every command that changes a cluster leaves a run directory on this machine, even if the command is killed."""
)
RunArgument = Annotated[
    str, typer.Argument(metavar="[RUN]", help="Run name, or a prefix of it.", show_default="the latest run")
]


@runs_app.command(
    name="list",
    epilog=examples("cpkit runs list", "cpkit runs list -i prod --limit 5", "cpkit runs list -i prod -o json"),
)
def list_(
    inventory: opt.Inventory = "",
    *,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Maximum number of runs to list, or 0 for all.")
    ] = 20,
    output: opt.Output = "table",
) -> None:
    """List the runs of a cluster, or of all clusters, newest first."""
    from cpkit.output.runs import run_summary_json, runs_text
    from cpkit.runs.history import list_runs, run_directories

    cluster = _cluster_name(inventory)
    records, count = list_runs(cluster, limit), len(run_directories(cluster))
    if output == "json":
        print_json([run_summary_json(record) for record in records])
    else:
        echo(runs_text(records, count) if records else f"No runs of {cluster or 'any cluster'} found on this machine.")


@runs_app.command(
    epilog=examples("cpkit runs show", "cpkit runs show 20261124T225607 -i prod", "cpkit runs show -i prod -o json")
)
def show(run: RunArgument = "", inventory: opt.Inventory = "", *, output: opt.Output = "table") -> None:
    """Show a run's steps, its errors, and API availability during the run."""
    from cpkit.output.runs import run_json, run_lines
    from cpkit.runs.history import find_run

    record = find_run(run, _cluster_name(inventory))
    if output == "json":
        print_json(run_json(record))
    else:
        echo("\n".join(run_lines(record)))


@runs_app.command(
    epilog=examples("cpkit runs report -i prod", "cpkit runs report 20261124T225607 --file /tmp/upgrade.html")
)
def report(
    run: RunArgument = "",
    inventory: opt.Inventory = "",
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
    output: opt.Output = "table",
) -> None:
    """Write an HTML report of a run, with a timeline of node changes and API availability."""
    from cpkit.runs.history import find_run
    from cpkit.runs.report import PAGE, write_report

    record = find_run(run, _cluster_name(inventory))
    path = file or record.directory / PAGE
    if path.is_dir():
        raise UsageError(f"{path} is a directory", hint=f"Specify a file: --file {path / PAGE}")
    print_result(output, f"Report: {write_report(record, path)}", report=path)


def _cluster_name(inventory: str) -> str:
    """Return the cluster's name. A name that has runs is accepted even if its inventory no longer exists."""
    from cpkit.inventory.load import load_inventory
    from cpkit.runs.history import run_directories

    if not inventory or ("/" not in inventory and run_directories(inventory)):
        return inventory
    return load_inventory(inventory).name


unlock_app = new_app()


@unlock_app.command(epilog=examples("cpkit unlock -i prod", "cpkit unlock -i prod --yes"))
def unlock(
    inventory: opt.Inventory,
    *,
    yes: opt.Yes = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Release a stale cluster lock left by a run that died.

    You do not need to unlock to resume your own run. First make sure that the other run is no longer active, because
    concurrent runs can break a cluster.
    """
    from cpkit.runs.cluster_lock import lock_holders, release_locks
    from cpkit.text import format_time

    cluster = load_cluster(inventory, ask_become_pass)
    held = [holder for holder in lock_holders(cluster).values() if holder]
    if not held:
        print_result(output, f"{cluster.name} is not locked.", released=[])
        return
    lines = [
        f"  {lock.node}: {lock.owner}, since {format_time(lock.since)}" if lock.owner else f"  {lock.node}: unknown"
        for lock in held
    ]
    text = f"This releases the cluster lock on {cluster.name}. Make sure that its run is no longer active:"
    confirm_with(run_view(), yes=yes)("\n".join([text, *lines]))
    release_locks(cluster, held)
    print_result(output, "Released the lock.", released=[lock.node for lock in held])
