"""cpkit backup."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cpkit.cli import options as opt
from cpkit.cli.backup_options import decryption_wanted, encryption_wanted, key_for, store_location_of, trust_of
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import confirm_with, echo, print_json, print_result, run_view
from cpkit.errors import CpkitError, Exit, UsageError

if TYPE_CHECKING:
    from cpkit.backup.catalog import Trust
    from cpkit.backup.store import Store
    from cpkit.inventory.spec import ClusterSpec

AllOption = Annotated[bool, typer.Option("--all", "-a", help="Select all backups in the backup location.")]
ScratchOption = Annotated[
    Path | None,
    typer.Option("--scratch", metavar="DIR", help="tmpfs directory for the restored data, instead of /dev/shm."),
]


def _read_spec(inventory: str) -> "ClusterSpec | None":
    """Read the inventory if one is given. A backup location can be used without one."""
    from cpkit.inventory.load import load_inventory

    return load_inventory(inventory).spec if inventory else None


@contextmanager
def _open_store(location: str, inventory: str) -> Iterator[tuple["Store", str, "Trust"]]:
    """Open the backup location. Also yield the cluster's name, or "" without an inventory, and whom to trust."""
    from cpkit.backup.store import open_store

    spec = _read_spec(inventory)
    with open_store(store_location_of(location, spec)) as opened:
        yield opened, spec.cluster_name if spec else "", trust_of(spec)


backup_app = new_app("Create, list, verify, and prune backups.")


@backup_app.command(
    name="etcd",
    epilog=examples(
        "cpkit backup etcd -i prod",
        "cpkit backup etcd -i prod --store /srv/backups -r age1…",
        "cpkit backup etcd -i prod --store 's3://backups/prod?endpoint=https://s3.example.org'",
    ),
)
def take(
    inventory: opt.Inventory,
    *,
    store: opt.Store = "",
    recipient: opt.Recipient = None,
    recipients_file: Annotated[
        Path | None, typer.Option("--recipients-file", "-R", help="Encrypt to the public keys in a file, one per line.")
    ] = None,
    passphrase: Annotated[
        bool, typer.Option("--passphrase", "-p", help="Prompt for a passphrase and encrypt with it.")
    ] = False,
    passphrase_file: opt.PassphraseFile = None,
    no_encrypt: Annotated[
        bool, typer.Option("--no-encrypt", help="Do not encrypt the backup, and omit the cluster's private keys.")
    ] = False,
    include_keys_in_clear: Annotated[
        bool, typer.Option("--include-keys-in-clear", help="With --no-encrypt, include the private keys anyway.")
    ] = False,
    member: Annotated[
        str, typer.Option("--member", metavar="NODE", help="Take the snapshot from this etcd member.")
    ] = "",
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Back up etcd, the PKI, the encryption keys, the API server configuration, and the inventory.

    The snapshot streams over SSH from a healthy etcd member to the backup location. It is encrypted as it streams, so
    no plaintext is written to disk. A backup is listed only after cpkit has read it back. This command works without
    etcd quorum.
    """
    from cpkit.backup.take import BackupOptions, take_backup
    from cpkit.output.backup import backup_summary

    if include_keys_in_clear and not no_encrypt:
        raise UsageError("--include-keys-in-clear requires --no-encrypt")
    cluster = load_cluster(inventory, ask_become_pass)
    key = encryption_wanted(
        cluster.spec.backup_recipients,
        recipient,
        recipients_file,
        passphrase=passphrase,
        passphrase_file=passphrase_file,
        no_encrypt=no_encrypt,
    )
    options = BackupOptions(store_location_of(store, cluster.spec), key, member, include_keys_in_clear)
    with run_view(output) as view:
        result = take_backup(cluster, options, view)
    fields = {"backup": asdict(result.manifest), "seconds": result.seconds, "bytes_per_second": result.rate}
    print_result(output, backup_summary(result, options.location), **fields)


@backup_app.command(
    name="list", epilog=examples("cpkit backup list -i prod", "cpkit backup list --store /srv/backups -o json")
)
def list_(
    inventory: opt.Inventory = "",
    *,
    store: opt.Store = "",
    everything: AllOption = False,
    output: opt.Output = "table",
) -> None:
    """List backups, newest first, and files left by interrupted uploads."""
    from cpkit.backup.catalog import read_catalog
    from cpkit.output.backup import catalog_text

    with _open_store(store, inventory) as (opened, cluster, trust):
        catalog = read_catalog(opened, "" if everything else cluster)
    if output == "json":
        print_json({"store": str(opened), **asdict(catalog)})
    else:
        echo(catalog_text(catalog, opened, trust))


@backup_app.command(epilog=examples("cpkit backup show latest -i prod", "cpkit backup show latest -i prod -o json"))
def show(
    name: opt.BackupArgument,
    inventory: opt.Inventory = "",
    *,
    store: opt.Store = "",
    output: opt.Output = "table",
) -> None:
    """Show a backup's metadata without decrypting it."""
    from cpkit.backup.catalog import find_backup
    from cpkit.output.backup import backup_text

    with _open_store(store, inventory) as (opened, cluster, trust):
        manifest = find_backup(opened, name, cluster, trust)
    if output == "json":
        print_json(asdict(manifest))
    else:
        echo(backup_text(manifest, trust))


@backup_app.command(
    epilog=examples(
        "cpkit backup verify latest -i prod --identity ~/backup.key",
        "cpkit backup verify --all --store /srv/backups --passphrase-file /run/secrets/backup",
        "cpkit backup verify latest -i prod --identity ~/backup.key --drill",
    )
)
def verify(
    name: opt.BackupArgument = "",
    inventory: opt.Inventory = "",
    *,
    store: opt.Store = "",
    everything: AllOption = False,
    identity: opt.Identity = None,
    passphrase_file: opt.PassphraseFile = None,
    allow_unencrypted: opt.AllowUnencrypted = False,
    drill: Annotated[bool, typer.Option("--drill", help="Also run a restore drill on this machine.")] = False,
    scratch: ScratchOption = None,
    output: opt.Output = "table",
) -> None:
    """Decrypt a backup and verify all checksums, including etcd's own.

    --drill tests that the backup can be restored. It starts a temporary etcd and API server on this machine, in memory
    and on loopback only. The restored keys must match the hash that the members reported, the object count of each
    resource must match, and Secrets must decrypt. The result includes how long the drill took. The cluster is not
    contacted.

    `cpkit backup list` shows when each backup was last verified and drilled. Exits with 3 if a backup is damaged.
    """
    from cpkit.backup.archive import NoSuchBackup
    from cpkit.backup.catalog import find_backup, read_catalog
    from cpkit.backup.verify import verify_backup
    from cpkit.operations.drill import DrillOptions, note_check, run_drill
    from cpkit.output.backup import verification_text
    from cpkit.runs.run import Meter

    if scratch and not drill:
        raise UsageError("--scratch requires --drill")
    if bool(name) == everything:
        raise UsageError("specify either a backup name or --all", hint="Use `latest` for the newest backup.")
    view, code, results = run_view(), Exit.OK, []
    with _open_store(store, inventory) as (opened, cluster, trust):
        named = () if everything else (find_backup(opened, name, cluster, trust),)
        backups = named or read_catalog(opened, cluster).backups
        if not backups:
            raise NoSuchBackup(f"no backups{f' of {cluster}' if cluster else ''} found in {opened}")
        key = decryption_wanted(backups, identity, passphrase_file)
        for manifest in backups:
            result: dict[str, Any] = {"name": manifest.name, "sound": True, "problem": "", "hint": "", "drill": None}
            backup_key = key_for(manifest, key, allow_unencrypted=allow_unencrypted)
            try:
                if drill:
                    result["drill"] = asdict(run_drill(DrillOptions(opened, manifest, backup_key, scratch), view))
                else:
                    advance = Meter(view, manifest.snapshot.size).advance
                    verify_backup(opened, manifest, backup_key, advance=advance)
                    note_check(opened, manifest, view)
            except CpkitError as error:
                code = max(code, error.code)
                result |= {"sound": False, "problem": error.message, "hint": error.hint}
            finally:
                view.pause()
            results.append(result)
            if output == "table":
                echo(verification_text(result, manifest, trust))
    if output == "json":
        print_json(results)
    raise typer.Exit(code)


@backup_app.command(
    name="open",
    epilog=examples(
        "cpkit backup open latest -i prod --identity ~/backup.key",
        "cpkit backup open prod-20310506T070809Z-r4711 --store /srv/backups --identity ~/backup.key",
    ),
)
def open_(
    name: opt.BackupArgument,
    inventory: opt.Inventory = "",
    *,
    store: opt.Store = "",
    identity: opt.Identity = None,
    passphrase_file: opt.PassphraseFile = None,
    allow_unencrypted: opt.AllowUnencrypted = False,
    scratch: ScratchOption = None,
    output: opt.Output = "table",
) -> None:
    """Serve a backup locally, so that you can inspect it and copy objects with kubectl.

    A temporary etcd and API server run in memory and on loopback only, until you press Ctrl-C. The cluster is not
    contacted.
    """
    from cpkit.backup.catalog import find_backup
    from cpkit.operations.drill import DrillOptions, open_backup
    from cpkit.output.backup import OPENED

    view = run_view(output)
    for number in (signal.SIGTERM, signal.SIGHUP):  # clean up when the terminal is closed, too
        signal.signal(number, signal.default_int_handler)
    with _open_store(store, inventory) as (opened, cluster, trust):
        manifest = find_backup(opened, name, cluster, trust)
        key = decryption_wanted((manifest,), identity, passphrase_file)
        key = key_for(manifest, key, allow_unencrypted=allow_unencrypted)
        try:
            with (
                open_backup(DrillOptions(opened, manifest, key, scratch), view) as kubeconfig,
                suppress(KeyboardInterrupt),
            ):
                text = OPENED.format(name=manifest.name, kubeconfig=kubeconfig)
                print_result(output, text, backup=manifest.name, kubeconfig=kubeconfig)
                while True:
                    time.sleep(1)  # signal.pause() would miss a signal that came just before it
        finally:
            view.pause()


@backup_app.command(
    epilog=examples(
        "cpkit backup prune -i prod --dry-run",
        "cpkit backup prune -i prod --keep-last 7 --keep-weekly 4 --keep-monthly 12",
    )
)
def prune(
    inventory: opt.Inventory = "",
    *,
    store: opt.Store = "",
    keep_last: Annotated[int | None, typer.Option(min=0, help="Keep the N newest backups.")] = None,
    keep_daily: Annotated[
        int | None, typer.Option(min=0, help="Keep N daily backups (the newest of each day).")
    ] = None,
    keep_weekly: Annotated[
        int | None, typer.Option(min=0, help="Keep N weekly backups (the newest of each week).")
    ] = None,
    keep_monthly: Annotated[
        int | None, typer.Option(min=0, help="Keep N monthly backups (the newest of each month).")
    ] = None,
    dry_run: opt.DryRun = False,
    yes: opt.Yes = False,
    output: opt.Output = "table",
) -> None:
    """Delete backups outside the retention policy, and files left by interrupted uploads.

    The newest backup and the newest backup that passed a drill are always kept. If the inventory sets backup_signers, a
    backup without a valid signature never displaces another backup.
    """
    from cpkit.backup.archive import now
    from cpkit.backup.retention import Retention, plan_prune, prune_backups
    from cpkit.backup.store import open_store
    from cpkit.output.backup import prune_text

    spec = _read_spec(inventory)
    requested = {"last": keep_last, "daily": keep_daily, "weekly": keep_weekly, "monthly": keep_monthly}
    rules = {
        name: getattr(spec, f"backup_keep_{name}", 0) if count is None else count for name, count in requested.items()
    }
    with open_store(store_location_of(store, spec)) as opened:
        trust = trust_of(spec)
        plan = plan_prune(opened, spec.cluster_name if spec else "", Retention(**rules), now(), trust)
        untrusted = [backup.name for backup, reasons in plan.backups if reasons and not trust.accepts(backup)]
        if untrusted:
            trust.warn(
                f"backups without a valid signature from a key in backup_signers: {len(untrusted)} kept until signed "
                "backups displace them. To delete one now: cpkit backup delete NAME"
            )
        text, view = prune_text(plan, trust), run_view()
        if not dry_run and (plan.deleted or plan.leftovers):
            confirm_with(view, yes=yes)(text)
            prune_backups(opened, plan, view.say)
            text = f"Deleted {len(plan.deleted)} of {len(plan.backups)} backups."
        deleted = [backup.name for backup in plan.deleted]
        print_result(output, text, deleted=deleted, leftovers=plan.leftovers, untrusted=untrusted, dry_run=dry_run)


@backup_app.command(epilog=examples("cpkit backup delete prod-20310506T070809Z-r4711 -i prod"))
def delete(
    name: opt.BackupArgument,
    inventory: opt.Inventory = "",
    *,
    store: opt.Store = "",
    ignore_not_found: Annotated[
        bool, typer.Option("--ignore-not-found", help="Succeed if the backup does not exist.")
    ] = False,
    yes: opt.Yes = False,
    output: opt.Output = "table",
) -> None:
    """Delete one backup.

    To delete old backups according to a retention policy, use `cpkit backup prune`.
    """
    from cpkit.backup.archive import NoSuchBackup
    from cpkit.backup.catalog import LATEST, delete_backup, find_backup
    from cpkit.output.backup import backup_text

    if name == LATEST:
        raise UsageError(
            "cannot delete `latest`: repeating the command would delete another backup",
            hint="Use the backup's name: cpkit backup list",
        )
    with _open_store(store, inventory) as (opened, cluster, trust):
        try:
            manifest = find_backup(opened, name, cluster, trust)
        except NoSuchBackup:
            if not ignore_not_found:
                raise
            print_result(output, f"Backup {name} not found in {opened}.", deleted=[])
            return
        confirm_with(run_view(), yes=yes)(f"Permanently delete this backup:\n{backup_text(manifest, trust)}")
        delete_backup(opened, manifest)
    print_result(output, f"Deleted {manifest.name}.", deleted=[manifest.name])


@backup_app.command(epilog=examples("cpkit backup key ~/backup.key"))
def key(
    file: Annotated[Path, typer.Argument(help="File to create for the private key.")], output: opt.Output = "table"
) -> None:
    """Generate a key pair for encrypting backups.

    The private key is written to the file, and the public key is printed. Keep the file outside the cluster and the
    backup location. It decrypts every backup, and the backups cannot be read without it.
    """
    from cpkit.backup.keys import make_identity

    recipient = make_identity(file.expanduser())
    print_result(output, recipient, recipient=recipient, identity=file.expanduser())
