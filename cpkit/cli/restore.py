"""cpkit restore."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.backup_options import decryption_wanted, key_for, store_location_of, trust_of
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import confirm_by_name, print_result, run_view
from cpkit.errors import CpkitError

if TYPE_CHECKING:
    from cpkit.inventory.cluster import Cluster
    from cpkit.runs.run import Listener


restore_app = new_app("Restore a cluster from a backup.")


@restore_app.callback()
def restore() -> None:
    """Restore a cluster from a backup."""


@restore_app.command(
    name="etcd",
    epilog=examples(
        "cpkit restore etcd latest -i prod --identity ~/backup.key --dry-run",
        "cpkit restore etcd -i prod --store /srv/backups --identity ~/backup.key",
        "cpkit restore etcd prod-20310506T070809Z-r42 -i new --identity ~/backup.key --other-machines",
        "cpkit restore etcd -i prod --abort",
    ),
)
def etcd(
    backup: opt.BackupArgument = "latest",
    *,
    inventory: opt.Inventory,
    store: opt.Store = "",
    identity: opt.Identity = None,
    passphrase_file: opt.PassphraseFile = None,
    allow_unencrypted: opt.AllowUnencrypted = False,
    confirm: opt.Confirm = "",
    again: Annotated[
        bool,
        typer.Option(
            "--again", help="Restore the same backup again, discarding everything written since the last restore."
        ),
    ] = False,
    abort: Annotated[
        bool,
        typer.Option(
            "--abort",
            help="Return to the old data, if etcd has not started on the restored data or that data failed its check.",
        ),
    ] = False,
    other_machines: Annotated[
        bool,
        typer.Option(
            "--other-machines", help="Restore a backup that was taken on other hosts or from another cluster."
        ),
    ] = False,
    lost: opt.Lost = None,
    ignore: opt.Ignore = None,
    dry_run: opt.DryRun = False,
    no_backup: Annotated[bool, typer.Option("--no-backup", help="Do not take a new backup after the restore.")] = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Restore etcd on all control-plane nodes at once, or resume an interrupted restore.

    Before stopping anything, cpkit checks the entire backup, the keys, the versions, the disks, and every node. The old
    data is moved aside, never deleted. No member starts on the restored data until all members have it.

    After an interruption, run the same command to resume, or use --abort to return to the old data.
    """
    from cpkit.backup.catalog import LATEST
    from cpkit.backup.keys import require_encrypted
    from cpkit.backup.store import open_store
    from cpkit.change.refusals import require_one_etcd
    from cpkit.operations.restore.checks import RestoreOptions, choose_backup
    from cpkit.operations.restore.restore import abort_restore, restore_etcd
    from cpkit.output.backup import restore_summary

    cluster = load_cluster(inventory, ask_become_pass, "restore")
    require_one_etcd(cluster)
    view = run_view(output)
    ask = confirm_by_name(view, cluster.name, confirm)
    lost_nodes = opt.split_names(lost)
    if abort:
        with view:
            aborted = abort_restore(cluster, view, confirm=ask, lost=lost_nodes)
        print_result(output, f"{cluster.name} was rolled back to its data from before the restore.", **asdict(aborted))
        return
    location = store_location_of(store, cluster.spec)
    with open_store(location) as opened:
        manifest = choose_backup(opened, backup, cluster.name, trust_of(cluster.spec))
    key = decryption_wanted((manifest,), identity, passphrase_file)
    key = key_for(manifest, key, allow_unencrypted=allow_unencrypted)
    require_encrypted(manifest, key)
    options = RestoreOptions(
        location, manifest, key, backup != LATEST, again, dry_run, lost_nodes, other_machines, opt.split_names(ignore)
    )
    with view:
        result = restore_etcd(cluster, options, view, confirm=ask)
    if dry_run:
        print_result(output, "\nDry run: all checks ran, and nothing was changed.", **asdict(result))
        return
    new_backup = "" if no_backup else _new_backup(cluster, location, view)
    print_result(output, restore_summary(cluster, result, new_backup), **asdict(result), new_backup=new_backup)


def _new_backup(cluster: "Cluster", location: str, listener: "Listener") -> str:
    """Back up the restored cluster if the inventory has recipients, and return the backup's name."""
    from cpkit.backup import keys
    from cpkit.backup.take import BackupOptions, take_backup

    if not cluster.spec.backup_recipients:
        listener.say("the inventory sets no backup_recipients, so no new backup was taken")
        return ""
    try:
        key = keys.recipients(cluster.spec.backup_recipients)
        return take_backup(cluster, BackupOptions(location, key), listener).manifest.name
    except CpkitError as error:
        listener.say(f"the restore succeeded, but the new backup failed: {error}")
        return ""
