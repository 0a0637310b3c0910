"""cpkit upgrade plan, rolling, finalize and rollback."""

import json
from dataclasses import replace
from shlex import quote
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli.options import (
    AskBecomePassOption,
    DrainTimeoutOption,
    DryRunOption,
    InventoryOption,
    OutputFormat,
    OutputOption,
    YesOption,
    confirm_with,
    echo,
    examples,
    format_availability,
    format_files,
    load_cluster,
    new_app,
    print_result,
    run_view,
    split_names,
)
from cpkit.errors import Exit

if TYPE_CHECKING:
    from cpkit.inventory.spec import Cluster
    from cpkit.operations.upgrade.plan import UpgradeOptions
    from cpkit.operations.upgrade.upgrade import UpgradeResult


KUBESPRAY_UPGRADES = "upgrade-cluster.yml"
KUBEADM_GOES_BACK = "restore a backup by hand, as docs/backup.md shows"


def run_upgrade(inventory: str, options: "UpgradeOptions", output: OutputFormat, *, ask: bool, yes: bool) -> None:
    """Carry out what the options say, and print how it ended."""
    from cpkit.cli.backup import encryption_wanted
    from cpkit.operations.upgrade.upgrade import upgrade

    if options.aim == "upgrade":
        cluster = load_cluster(inventory, ask, kubespray=KUBESPRAY_UPGRADES)
    else:
        cluster = load_cluster(inventory, ask, instead=KUBEADM_GOES_BACK)
    if cluster.spec.backup_store and not options.no_backup and not options.dry_run:
        options = replace(options, encrypt_with=encryption_wanted(cluster.spec.backup_recipients))
    with run_view(output) as view:
        done = upgrade(cluster, options, view, confirm=confirm_with(view, yes=yes))
    print_result(
        output,
        "\n".join(_summary(inventory, cluster, options, done)),
        target=done.plan.target.variables(),
        turns=[str(turn) for turn in done.turns],
        availability=done.availability,
        backup=done.backup,
        written=done.written,
        directory=done.directory,
    )


def _summary(inventory: str, cluster: "Cluster", options: "UpgradeOptions", done: "UpgradeResult") -> list[str]:
    from cpkit.health.quorum import plural
    from cpkit.inventory.load import load_inventory
    from cpkit.operations.upgrade.plan import format_upgrade_plan
    from cpkit.operations.upgrade.target import inventory_versions
    from cpkit.versions import version_table

    plan, target = done.plan, done.plan.target
    if options.dry_run and plan.todo:
        end = ["", "Dry run: nothing was changed.", f"Equivalent Ansible command: {done.command}"]
        return format_upgrade_plan(plan) + end
    lines = [] if done.directory else [f"{cluster.name} runs {target}."]
    for each in (*done.earlier, done) if done.directory else ():
        nodes = len({*(turn.node for turn in each.turns), *each.plan.kubelets})
        lines += ["", f"{cluster.name}: {each.plan.target} on {nodes} {plural('node', nodes)}, {each.seconds:.1f} s."]
        lines += format_availability(each.availability, each.terms)
        lines += [f"Backup: {each.backup}"] if each.backup else []
    if done.written:
        lines.append(f"The inventory has the new versions: {done.written}")
    elif wanted := inventory_versions(load_inventory(cluster.inventory).spec, target):
        lines.append("Once all nodes run it, set in the inventory:")
        lines += [f'  {name}: "{value}"' for name, value in wanted.items()]
    if plan.left:
        again = f"cpkit upgrade rolling -i {quote(inventory)} --to {target.kubernetes}"
        lines.append(f"Left for another run: {', '.join(plan.left)}. Continue with: {again}")
    elif target.emulates:
        lines.append(
            f"It emulates {target.emulates} until you finalize it: cpkit upgrade finalize -i {quote(inventory)}"
        )
        lines.append(f"Until then it can be rolled back: cpkit upgrade rollback -i {quote(inventory)}")
    default = version_table().etcd(target.kubernetes)
    if target.verb == "Finalize" and target.etcd.minor < default.minor:
        again = f"cpkit upgrade rolling -i {quote(inventory)} --etcd-version {default}"
        lines.append(f"etcd is still {target.etcd}. To upgrade it: {again}")
    if done.directory:
        lines += format_files(done.directory)
    return lines


EtcdOption = Annotated[
    str,
    typer.Option(
        "--etcd-version", metavar="VERSION", help="The version of etcd.", show_default="the one for that Kubernetes"
    ),
]
ToOption = Annotated[
    str,
    typer.Option(
        "--to", metavar="VERSION", help="A version, as 1.37.2, or a minor.", show_default="what the inventory asks for"
    ),
]
OnlyOption = Annotated[
    list[str] | None,
    typer.Option("--only", metavar="NODE[,NODE]", help="Upgrade only these control-plane nodes, and no kubelet."),
]
RollbackSafeOption = Annotated[
    bool, typer.Option("--rollback-safe", help="Emulate the old minor until finalized; etcd stays as it is.")
]
MaxUnavailableOption = Annotated[
    int, typer.Option("--max-unavailable", metavar="N", min=1, help="Workers upgraded at once.")
]
DiscardOption = Annotated[
    bool,
    typer.Option("--discard-changes", help="Discard manual edits to a kubeadm cluster's manifests and kubelet config."),
]
NoBackupOption = Annotated[bool, typer.Option("--no-backup", help="Take no backup first.")]

upgrade_app = new_app(
    """Upgrade a running cluster, one node at a time, with health checks between.

Kubernetes is upgraded one minor at a time, with etcd; a node that does not come up gets its previous version back. With
`--rollback-safe` the new version emulates the old one until `finalize`, and `rollback` undoes all of it."""
)


@upgrade_app.command(
    epilog=examples(
        "cpkit upgrade plan -i prod --to 1.37",
        "cpkit upgrade plan -i prod --to 1.37.2 -o json",
        note="Exit code: 0 it can begin, 3 it is refused, 4 something is unknown.",
    )
)
def plan(
    inventory: InventoryOption,
    *,
    to: ToOption = "",
    etcd: EtcdOption = "",
    only: OnlyOption = None,
    rollback_safe: RollbackSafeOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Show what an upgrade would do on each node, in which order and why, and what prevents it; changes nothing."""
    from cpkit.operations.upgrade.plan import UpgradeOptions, read_and_plan, with_newer_patch
    from cpkit.output.plans import upgrade_json, upgrade_page
    from cpkit.output.terminal import Terminal

    options = UpgradeOptions(to, etcd, split_names(only), rollback_safe=rollback_safe)
    cluster = load_cluster(inventory, ask_become_pass, kubespray=KUBESPRAY_UPGRADES)
    _, found = read_and_plan(cluster, options)
    found = found if to else with_newer_patch(cluster, found)
    if output == "json":
        echo(json.dumps(upgrade_json(found), indent=2))
    else:
        Terminal().print(upgrade_page(found))
    if found.refusals:
        unknown = all(refusal.unknown for refusal in found.refusals)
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
    inventory: InventoryOption,
    *,
    to: ToOption = "",
    etcd: EtcdOption = "",
    only: OnlyOption = None,
    rollback_safe: RollbackSafeOption = False,
    max_unavailable: MaxUnavailableOption = 1,
    drain_timeout: DrainTimeoutOption = None,
    no_backup: NoBackupOption = False,
    discard_changes: DiscardOption = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Upgrade etcd, every API server and the controllers, one node at a time, then each kubelet after a drain.

    First a backup is taken and verified, and the binaries are put on all nodes. A node is touched only while all
    others are healthy, etcd's leader last. If its new version does not come up, it gets its previous version back, and
    the run stops. Several minors are upgraded one after the other, each in its own run.

    The first Ctrl-C stops after the current node. Run the same command again to resume: nothing is done twice. At the
    end the new versions are written into the inventory.

    In a cluster of kubeadm's, kubeadm itself upgrades each node, between the same checks.
    """
    from cpkit.operations.upgrade.plan import UpgradeOptions

    options = UpgradeOptions(
        to,
        etcd,
        split_names(only),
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
    inventory: InventoryOption,
    *,
    max_unavailable: MaxUnavailableOption = 1,
    drain_timeout: DrainTimeoutOption = None,
    no_backup: NoBackupOption = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Finalize an upgrade that was made with --rollback-safe: the new version stops emulating the old one.

    One node at a time, every API server before the controllers; then each node is drained, and its kubelet upgraded.
    After this, only a backup has the old version.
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
    inventory: InventoryOption,
    *,
    to: Annotated[
        str,
        typer.Option("--to", metavar="VERSION", help="The version to go back to.", show_default="what ran before"),
    ] = "",
    etcd: EtcdOption = "",
    max_unavailable: MaxUnavailableOption = 1,
    drain_timeout: DrainTimeoutOption = None,
    no_backup: NoBackupOption = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Roll an upgrade back on all nodes, one at a time, and keep everything that was written since.

    A minor of Kubernetes can be rolled back only if it was upgraded with --rollback-safe and is not finalized; a patch
    always can. The controllers go first, then every API server, then etcd if its minor changed, by its own downgrade.
    Run the same command again to resume an interrupted rollback.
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
