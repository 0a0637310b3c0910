"""cpkit upgrade plan, rolling, finalize, and rollback."""

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import OutputFormat, confirm_with, print_json, print_page, print_result, run_view
from cpkit.errors import Exit

if TYPE_CHECKING:
    from cpkit.operations.upgrade.plan import UpgradeOptions


def run_upgrade(inventory: str, options: "UpgradeOptions", output: OutputFormat, *, ask: bool, yes: bool) -> None:
    """Run the upgrade, finalization, or rollback that the options describe, and print the result."""
    from cpkit.cli.backup_options import encryption_wanted
    from cpkit.operations.upgrade.upgrade import upgrade
    from cpkit.output.upgrade import upgrade_summary

    cluster = load_cluster(inventory, ask, "upgrade" if options.aim == "upgrade" else "rollback")
    if cluster.spec.backup_store and not options.no_backup and not options.dry_run:
        options = replace(options, encrypt_with=encryption_wanted(cluster.spec.backup_recipients))
    with run_view(output) as view:
        result = upgrade(cluster, options, view, confirm=confirm_with(view, yes=yes))
    print_result(
        output,
        "\n".join(upgrade_summary(inventory, cluster, options, result)),
        target=result.plan.target.variables(),
        turns=[str(turn) for turn in result.turns],
        availability=result.availability,
        backup=result.backup,
        written=result.written,
        directory=result.directory,
    )


EtcdOption = Annotated[
    str,
    typer.Option(
        "--etcd-version",
        metavar="VERSION",
        help="Target etcd version.",
        show_default="the version that ships with Kubernetes",
    ),
]
ToOption = Annotated[
    str,
    typer.Option(
        "--to",
        metavar="VERSION",
        help="Target Kubernetes version, for example 1.37.2 or 1.37.",
        show_default="the version in the inventory",
    ),
]
OnlyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--only", metavar="NODE[,NODE]", help="Upgrade only these control-plane nodes, and skip all kubelets."
    ),
]
RollbackSafeOption = Annotated[
    bool,
    typer.Option("--rollback-safe", help="Emulate the old minor version until you finalize. etcd is not upgraded."),
]
MaxUnavailableOption = Annotated[
    int, typer.Option("--max-unavailable", metavar="N", min=1, help="Number of workers to upgrade at a time.")
]
DiscardOption = Annotated[
    bool,
    typer.Option("--discard-changes", help="Discard manual edits to a kubeadm cluster's manifests and kubelet config."),
]

upgrade_app = new_app(
    """Upgrade a running cluster, one node at a time, with health checks in between.

Kubernetes is upgraded one minor version at a time, together with etcd. A node that does not become healthy is rolled
back. With `--rollback-safe`, the new version emulates the old one until you run `finalize`. Until then, `rollback`
undoes the entire upgrade."""
)


@upgrade_app.command(
    epilog=examples(
        "cpkit upgrade plan -i prod --to 1.37",
        "cpkit upgrade plan -i prod --to 1.37.2 -o json",
        note="Exit codes: 0 the upgrade can start, 3 the upgrade is blocked, 4 unknown.",
    )
)
def plan(
    inventory: opt.Inventory,
    *,
    to: ToOption = "",
    etcd: EtcdOption = "",
    only: OnlyOption = None,
    rollback_safe: RollbackSafeOption = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Show the steps of an upgrade and anything that blocks it, without changing anything.

    The plan lists what would change on each node, in which order, and why.
    """
    from cpkit.operations.upgrade.plan import UpgradeOptions, read_and_plan, with_newer_patch
    from cpkit.output.upgrade import upgrade_json, upgrade_page

    options = UpgradeOptions(to, etcd, opt.split_names(only), rollback_safe=rollback_safe)
    cluster = load_cluster(inventory, ask_become_pass, "upgrade")
    _, planned = read_and_plan(cluster, options)
    planned = planned if to else with_newer_patch(cluster, planned)
    if output == "json":
        print_json(upgrade_json(planned))
    else:
        print_page(upgrade_page(planned))
    if planned.refusals:
        unknown = all(refusal.unknown for refusal in planned.refusals)
        raise typer.Exit(Exit.UNKNOWN if unknown else Exit.REFUSED)


@upgrade_app.command(
    epilog=examples(
        "cpkit upgrade rolling -i prod --to 1.37 --dry-run",
        "cpkit upgrade rolling -i prod --to 1.37 --rollback-safe",
        "cpkit upgrade rolling -i prod --to 1.37.2 --yes",
        "cpkit upgrade rolling -i prod --to 1.36.4 --only cp1",
    )
)
def rolling(
    inventory: opt.Inventory,
    *,
    to: ToOption = "",
    etcd: EtcdOption = "",
    only: OnlyOption = None,
    rollback_safe: RollbackSafeOption = False,
    max_unavailable: MaxUnavailableOption = 1,
    drain_timeout: opt.DrainTimeout = None,
    no_backup: opt.NoBackup = False,
    discard_changes: DiscardOption = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Upgrade etcd, the API servers, and the controllers one node at a time, then drain nodes and upgrade kubelets.

    cpkit first takes and verifies a backup, and copies the binaries to all nodes. It changes a node only while all
    other nodes are healthy, and leaves the etcd leader for last. If the new version does not become healthy, cpkit
    rolls that node back and stops. An upgrade across several minor versions proceeds one minor version at a time, each
    in its own run.

    The first Ctrl-C stops the run after the current node. To resume, run the same command again; completed steps are
    skipped. At the end, cpkit writes the new versions to the inventory.

    In a kubeadm cluster, kubeadm upgrades each node, with the same health checks in between.
    """
    from cpkit.operations.upgrade.plan import UpgradeOptions

    options = UpgradeOptions(
        to,
        etcd,
        opt.split_names(only),
        no_backup=no_backup,
        dry_run=dry_run,
        rollback_safe=rollback_safe,
        max_unavailable=max_unavailable,
        drain_timeout=drain_timeout,
        discard_changes=discard_changes,
    )
    run_upgrade(inventory, options, output, ask=ask_become_pass, yes=yes)


@upgrade_app.command(
    epilog=examples("cpkit upgrade finalize -i prod --dry-run", "cpkit upgrade finalize -i prod --yes")
)
def finalize(
    inventory: opt.Inventory,
    *,
    max_unavailable: MaxUnavailableOption = 1,
    drain_timeout: opt.DrainTimeout = None,
    no_backup: opt.NoBackup = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Finalize a --rollback-safe upgrade, so that the new version stops emulating the old one.

    cpkit updates one node at a time: first all API servers, and then the controllers. It then drains each node and
    upgrades its kubelet. Afterward, you can return to the old version only by restoring a backup.
    """
    from cpkit.operations.upgrade.plan import UpgradeOptions

    options = UpgradeOptions(
        no_backup=no_backup,
        dry_run=dry_run,
        aim="finalize",
        max_unavailable=max_unavailable,
        drain_timeout=drain_timeout,
    )
    run_upgrade(inventory, options, output, ask=ask_become_pass, yes=yes)


@upgrade_app.command(
    epilog=examples(
        "cpkit upgrade rollback -i prod --dry-run",
        "cpkit upgrade rollback -i prod --yes",
        "cpkit upgrade rollback -i prod --to 1.36.3 --etcd-version 3.6.16",
    )
)
def rollback(
    inventory: opt.Inventory,
    *,
    to: Annotated[
        str,
        typer.Option(
            "--to", metavar="VERSION", help="Kubernetes version to roll back to.", show_default="the previous version"
        ),
    ] = "",
    etcd: EtcdOption = "",
    max_unavailable: MaxUnavailableOption = 1,
    drain_timeout: opt.DrainTimeout = None,
    no_backup: opt.NoBackup = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Roll back an upgrade one node at a time, keeping all data written since the upgrade.

    You can always roll back a patch upgrade. You can roll back a minor upgrade only if it used --rollback-safe and has
    not been finalized.

    The controllers are rolled back first, and then the API servers. If etcd's minor version changed, it follows last,
    using etcd's downgrade procedure. To resume an interrupted rollback, run the same command again.
    """
    from cpkit.operations.upgrade.plan import UpgradeOptions

    options = UpgradeOptions(
        to,
        etcd,
        no_backup=no_backup,
        dry_run=dry_run,
        aim="rollback",
        max_unavailable=max_unavailable,
        drain_timeout=drain_timeout,
    )
    run_upgrade(inventory, options, output, ask=ask_become_pass, yes=yes)
