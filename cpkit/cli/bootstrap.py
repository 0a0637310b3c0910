"""cpkit preflight, bootstrap, and reset."""

import json
from dataclasses import asdict
from typing import Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import confirm_by_name, confirm_with, echo, print_page, print_result, run_view

preflight_app = new_app()


@preflight_app.command(
    epilog=examples("cpkit preflight -i prod", "cpkit preflight -i prod --ignore memory,cpu -o json")
)
def preflight(
    inventory: opt.Inventory,
    *,
    ignore: opt.Ignore = None,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Check that hosts are ready for bootstrap, and suggest fixes.

    Nothing is installed. cpkit briefly opens ports to test connectivity, and writes a 5 MB temporary file to measure
    the etcd disk.

    Exit codes: 0 ready, 3 a check failed, 4 a node's state is unknown.
    """
    from cpkit.health.preflight_report import run_preflight
    from cpkit.output.preflight import preflight_json, preflight_page

    cluster = load_cluster(inventory, ask_become_pass, "bootstrap")
    with run_view() as view:
        report = run_preflight(cluster, ignore=opt.split_names(ignore), progress=view.status)
    if output == "json":
        echo(json.dumps(preflight_json(report), indent=2, ensure_ascii=False))
    else:
        print_page(preflight_page(report))
    raise typer.Exit(report.exit_code)


bootstrap_app = new_app()


@bootstrap_app.command(
    epilog=examples(
        "cpkit bootstrap -i prod",
        "cpkit bootstrap -i prod --dry-run --diff",
        "cpkit bootstrap -i prod --yes --kubeconfig ~/.kube/config --merge",
    )
)
def bootstrap(
    inventory: opt.Inventory,
    *,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    diff: Annotated[bool, typer.Option("--diff", help="Show a diff of every file, except secrets.")] = False,
    ignore: opt.Ignore = None,
    kubeconfig: opt.Kubeconfig = None,
    merge: opt.Merge = False,
    kubelets: Annotated[
        bool,
        typer.Option(
            "--kubelets", help="Add kubelets to a control plane that an earlier release installed without them."
        ),
    ] = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Create a highly available cluster.

    cpkit runs the preflight checks, asks you to confirm the plan, installs the cluster, and verifies its health. To
    resume an interrupted run, run the same command again. An existing cluster is never reinitialized.
    """
    from cpkit.health.checks import exit_code
    from cpkit.operations.bootstrap import BootstrapOptions, bootstrap
    from cpkit.output.bootstrap import bootstrap_summary

    cluster = load_cluster(inventory, ask_become_pass, "bootstrap")
    options = BootstrapOptions(opt.split_names(ignore), dry_run, diff, kubeconfig, merge, kubelets)
    with run_view(output) as view:
        result = bootstrap(cluster, options, view, confirm=confirm_with(view, yes=yes))
    fields = {"changed": result.changed, "seconds": result.seconds, "availability": result.availability}
    problems = [asdict(finding) for finding in result.findings if finding.blocks]
    places = {"kubeconfig": result.kubeconfig, "directory": result.directory}
    print_result(output, bootstrap_summary(inventory, options, result), **fields, problems=problems, **places)
    raise typer.Exit(exit_code(result.findings))


reset_app = new_app()


@reset_app.command(
    epilog=examples(
        "cpkit reset -i prod --dry-run",
        "cpkit reset -i prod",
        "cpkit reset -i prod --confirm prod --no-backup --lost cp3",
    )
)
def reset(
    inventory: opt.Inventory,
    *,
    no_backup: opt.NoBackup = False,
    lost: Annotated[
        list[str] | None, typer.Option("--lost", metavar="NODE[,NODE]", help="Unreachable nodes to skip.")
    ] = None,
    confirm: opt.Confirm = "",
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Take a backup, then tear down the cluster.

    cpkit stops the services on every host. It moves etcd data, keys, systemd units, and configuration to a dated
    directory in /var/lib/cpkit/aside. Nothing is deleted, and the hosts are ready for another bootstrap.
    """
    from cpkit.cli.backup_options import encryption_wanted
    from cpkit.operations.reset import ResetOptions, reset
    from cpkit.output.bootstrap import reset_summary

    cluster = load_cluster(inventory, ask_become_pass, "reset")
    wanted = not no_backup and not dry_run and bool(cluster.spec.backup_store)
    key = encryption_wanted(cluster.spec.backup_recipients) if wanted else None
    options = ResetOptions(no_backup, opt.split_names(lost), key, dry_run)
    with run_view(output) as view:
        result = reset(cluster, options, view, confirm=confirm_by_name(view, cluster.name, confirm))
    text = reset_summary(inventory, cluster.name, result)
    print_result(output, text, changed=result.done, backup=result.backup, directory=result.directory)
