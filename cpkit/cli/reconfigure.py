"""cpkit plan and reconfigure."""

from typing import Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import confirm_with, print_json, print_page, print_result, run_view
from cpkit.errors import Exit

plan_app = new_app()
PlanOnlyOption = Annotated[
    list[str] | None, typer.Option("--only", metavar="NODE[,NODE]", help="Compare only these nodes.")
]


@plan_app.command(
    epilog=examples(
        "cpkit plan -i prod",
        "cpkit plan -i prod --only cp1",
        "cpkit plan -i prod -o json",
        note="Exit codes: 0 no drift, 3 the cluster does not exist, 4 unknown, 5 drift found.",
    )
)
def plan(
    inventory: opt.Inventory,
    *,
    only: PlanOnlyOption = None,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Show drift between the inventory and the nodes, which `cpkit reconfigure` would correct.

    The Ansible roles run in check mode, so nothing is changed. The comparison covers everything that they install:
    files, systemd units, flags of running processes, binaries, and certificates.
    """
    from cpkit.operations.reconfigure.compare import ReconfigureOptions, preview_changes
    from cpkit.output.reconfigure import drift_json, drift_page

    cluster = load_cluster(inventory, ask_become_pass, "plan")
    with run_view() as view:
        drift = preview_changes(cluster, ReconfigureOptions(opt.split_names(only)), view).plan
    if output == "json":
        print_json(drift_json(drift))
    else:
        print_page(drift_page(drift), soft_wrap=True)
    raise typer.Exit(Exit.DIFFERENT if drift.drifted else 0)


reconfigure_app = new_app()
OnlyOption = Annotated[list[str] | None, typer.Option("--only", metavar="NODE[,NODE]", help="Change only these nodes.")]


@reconfigure_app.command(
    epilog=examples(
        "cpkit plan -i prod",
        "cpkit reconfigure -i prod --dry-run",
        "cpkit reconfigure -i prod --yes",
        "cpkit reconfigure -i prod --only cp1",
    )
)
def reconfigure(
    inventory: opt.Inventory,
    *,
    only: OnlyOption = None,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    allow_degraded: opt.AllowDegraded = False,
    remove_timers: Annotated[
        bool,
        typer.Option(
            "--remove-timers", help="Remove the certificate and backup timers that an earlier release installed."
        ),
    ] = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Apply inventory changes to a running cluster, such as flags, SANs, and etcd, HAProxy, or kubelet settings.

    Edit the inventory, review `cpkit plan`, and then run this command. Only services whose files changed are restarted.
    cpkit changes one node at a time, with health checks in between, and leaves the etcd leader for last. If a node does
    not become healthy, cpkit restores its previous files and stops.

    The first Ctrl-C stops the run after the current node. To resume, run the same command again.
    """
    from cpkit.operations.reconfigure.compare import ReconfigureOptions
    from cpkit.operations.reconfigure.reconfigure import reconfigure
    from cpkit.output.reconfigure import reconfigure_summary

    cluster = load_cluster(inventory, ask_become_pass, "reconfigure")
    options = ReconfigureOptions(opt.split_names(only), dry_run, allow_degraded, remove_timers)
    with run_view(output) as view:
        result = reconfigure(cluster, options, view, confirm=confirm_with(view, yes=yes))
    fields = {
        "changed": len(result.plan.changes) if result.turns or result.seconds else 0,
        "availability": result.availability,
    }
    turns = [str(turn) for turn in result.turns]
    text = reconfigure_summary(inventory, result, dry_run=dry_run)
    print_result(output, text, **fields, turns=turns, dry_run=dry_run, directory=result.directory)
    if result.plan.refusals:
        raise typer.Exit(Exit.REFUSED)
