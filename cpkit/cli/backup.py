"""cpkit backup and restore."""

import json
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.table import Table

from cpkit.cli import complete
from cpkit.cli.options import (
    AskBecomePassOption,
    ConfirmOption,
    DryRunOption,
    IgnoreOption,
    InventoryOption,
    OutputOption,
    YesOption,
    confirm_by_name,
    confirm_with,
    echo,
    examples,
    load_cluster,
    new_app,
    print_result,
    read_secret,
    run_view,
    split_names,
)
from cpkit.errors import CpkitError, Exit, UsageError
from cpkit.output.terminal import Terminal

if TYPE_CHECKING:
    from cpkit.backup.archive import Manifest, Verification
    from cpkit.backup.keys import DecryptWith, EncryptWith
    from cpkit.backup.store import Catalogue, Store, Trust
    from cpkit.backup.take import BackupResult
    from cpkit.inventory.cluster import Cluster
    from cpkit.inventory.spec import ClusterSpec
    from cpkit.operations.backup import PrunePlan
    from cpkit.operations.restore.restore import RestoreResult
    from cpkit.runs.run import Listener

NameArgument = Annotated[
    str, typer.Argument(metavar="BACKUP", help="Backup name, or `latest`.", autocompletion=complete.backups)
]
StoreOption = Annotated[
    str,
    typer.Option(
        "--store",
        "-s",
        metavar="STORE",
        help="Backup location: a directory, sftp://user@host/path, or s3://bucket/prefix?endpoint=URL. "
        "Defaults to backup_store in the inventory.",
    ),
]
AllOption = Annotated[bool, typer.Option("--all", "-a", help="Select all backups in the backup location.")]
RecipientOption = Annotated[
    list[str] | None,
    typer.Option("--recipient", "-r", metavar="age1…", help="Encrypt to this public key. Can be repeated."),
]
PassphraseFileOption = Annotated[
    Path | None, typer.Option("--passphrase-file", help="Read the passphrase from the first line of this file.")
]
IdentityOption = Annotated[
    Path | None, typer.Option("--identity", "-I", metavar="FILE", help="Private key file for decrypting backups.")
]
ScratchOption = Annotated[
    Path | None,
    typer.Option("--scratch", metavar="DIR", help="tmpfs directory for the restored data, instead of /dev/shm."),
]
AllowUnencryptedOption = Annotated[
    bool, typer.Option("--allow-unencrypted", help="Accept an unencrypted backup even though a key was given.")
]
LostOption = Annotated[
    list[str] | None, typer.Option("--lost", metavar="NODE[,NODE]", help="Nodes that are permanently lost.")
]
PASSPHRASE_LENGTH = 8


def store_location_of(given: str, spec: "ClusterSpec | None") -> str:
    place = given or (spec.backup_store if spec else "")
    if not place:
        raise UsageError("no store is given", hint="Pass --store STORE, or set backup_store in the inventory.")
    return place if ":" in place else str(Path(place).expanduser().absolute())


def _read_spec(inventory: str) -> "ClusterSpec | None":
    """Read the inventory, if one is given: a store can be read without."""
    from cpkit.inventory.load import load_inventory

    return load_inventory(inventory).spec if inventory else None


@contextmanager
def _open_store(given: str, inventory: str) -> "Iterator[tuple[Store, str, Trust]]":
    """Open the store that is given, or the inventory's; with the cluster's name, or "" without an inventory."""
    from cpkit.backup.store import open_store

    spec = _read_spec(inventory)
    with open_store(store_location_of(given, spec)) as opened:
        yield opened, spec.cluster_name if spec else "", _trust(spec)


def _trust(spec: "ClusterSpec | None") -> "Trust":
    from cpkit.backup.store import Trust

    return Trust(spec.backup_signers if spec else (), lambda text: echo(f"▲ {text}", err=True))


def encryption_wanted(
    configured: Sequence[str],
    recipient: Sequence[str] | None = None,
    recipients_file: Path | None = None,
    *,
    passphrase: bool = False,
    passphrase_file: Path | None = None,
    no_encrypt: bool = False,
) -> "EncryptWith":
    """Read the key that the options name; by default the inventory's configured recipients."""
    from cpkit.backup import keys

    public, secret = bool(recipient or recipients_file), passphrase or passphrase_file is not None
    if sum((public, secret, no_encrypt)) > 1:
        raise UsageError("recipients, a passphrase and --no-encrypt exclude one another")
    if no_encrypt:
        return None
    if passphrase_file:
        return keys.read_passphrase(passphrase_file)
    if passphrase:
        return keys.Passphrase(_ask_passphrase(new=True))
    given = configured
    if public:
        given = [*(recipient or ()), *(keys.read_recipients(recipients_file) if recipients_file else ())]
    if not given:
        raise UsageError(
            "a backup holds every secret of the cluster, and no key to encrypt it with is given",
            hint="Make a key with `cpkit backup key FILE` and set backup_recipients in the inventory, or pass\n"
            "  --recipient, --passphrase or --no-encrypt.",
        )
    return keys.recipients(given)


def decryption_wanted(
    backups: "Sequence[Manifest]", identity: Path | None, passphrase_file: Path | None
) -> "DecryptWith":
    """Read the key for these backups; a passphrase that is needed and not given is asked for."""
    from cpkit.backup import keys

    if identity and passphrase_file:
        raise UsageError("--identity and --passphrase-file exclude one another")
    if identity:
        return keys.read_identities(identity)
    if passphrase_file:
        return keys.read_passphrase(passphrase_file)
    if any(each.encryption == "passphrase" for each in backups) and sys.stdin.isatty():
        return keys.Passphrase(_ask_passphrase(new=False))
    return None


def _key_of(manifest: "Manifest", key: "DecryptWith", *, allow_unencrypted: bool) -> "DecryptWith":
    """The key to read this backup with; none for one in clear that the user accepts."""
    return None if allow_unencrypted and manifest.encryption == "none" else key


def _ask_passphrase(*, new: bool) -> str:
    text = read_secret("passphrase", "Pass --passphrase-file FILE.", twice=new)
    if new and len(text) < PASSPHRASE_LENGTH:
        raise UsageError(f"the passphrase is shorter than {PASSPHRASE_LENGTH} characters")
    return text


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
    inventory: InventoryOption,
    *,
    store: StoreOption = "",
    recipient: RecipientOption = None,
    recipients_file: Annotated[
        Path | None, typer.Option("--recipients-file", "-R", help="Encrypt to the public keys in a file, one per line.")
    ] = None,
    passphrase: Annotated[
        bool, typer.Option("--passphrase", "-p", help="Prompt for a passphrase and encrypt with it.")
    ] = False,
    passphrase_file: PassphraseFileOption = None,
    no_encrypt: Annotated[
        bool, typer.Option("--no-encrypt", help="Do not encrypt the backup, and omit the cluster's private keys.")
    ] = False,
    include_keys_in_clear: Annotated[
        bool, typer.Option("--include-keys-in-clear", help="With --no-encrypt, include the private keys anyway.")
    ] = False,
    member: Annotated[
        str, typer.Option("--member", metavar="NODE", help="Take the snapshot from this etcd member.")
    ] = "",
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Back up etcd, the PKI, the encryption keys, the API server configuration, and the inventory.

    The snapshot streams over SSH from a healthy etcd member to the backup location. It is encrypted as it streams, so
    no plaintext is written to disk. A backup is listed only after cpkit has read it back. This command works without
    etcd quorum.
    """
    from cpkit.backup.take import BackupOptions, take_backup

    if include_keys_in_clear and not no_encrypt:
        raise UsageError("--include-keys-in-clear needs --no-encrypt")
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
    print_result(output, _format_taken(result, options.location), **fields)


@backup_app.command(
    name="list", epilog=examples("cpkit backup list -i prod", "cpkit backup list --store /srv/backups -o json")
)
def list_(
    inventory: InventoryOption = "",
    *,
    store: StoreOption = "",
    everything: AllOption = False,
    output: OutputOption = "table",
) -> None:
    """List backups, newest first, and files left by interrupted uploads."""
    from cpkit.backup.store import read_catalogue

    with _open_store(store, inventory) as (opened, cluster, trust):
        found = read_catalogue(opened, "" if everything else cluster)
    echo(_to_json({"store": str(opened), **asdict(found)}) if output == "json" else _list(found, opened, trust))


@backup_app.command(epilog=examples("cpkit backup show latest -i prod", "cpkit backup show latest -i prod -o json"))
def show(
    name: NameArgument,
    inventory: InventoryOption = "",
    *,
    store: StoreOption = "",
    output: OutputOption = "table",
) -> None:
    """Show a backup's metadata without decrypting it."""
    from cpkit.backup.store import find_backup

    with _open_store(store, inventory) as (opened, cluster, trust):
        manifest = find_backup(opened, name, cluster, trust)
    echo(_to_json(asdict(manifest)) if output == "json" else _format_backup(manifest, trust))


@backup_app.command(
    epilog=examples(
        "cpkit backup verify latest -i prod --identity ~/backup.key",
        "cpkit backup verify --all --store /srv/backups --passphrase-file /run/secrets/backup",
        "cpkit backup verify latest -i prod --identity ~/backup.key --drill",
    )
)
def verify(
    name: NameArgument = "",
    inventory: InventoryOption = "",
    *,
    store: StoreOption = "",
    everything: AllOption = False,
    identity: IdentityOption = None,
    passphrase_file: PassphraseFileOption = None,
    allow_unencrypted: AllowUnencryptedOption = False,
    drill: Annotated[bool, typer.Option("--drill", help="Also run a restore drill on this machine.")] = False,
    scratch: ScratchOption = None,
    output: OutputOption = "table",
) -> None:
    """Decrypt a backup and verify all checksums, including etcd's own.

    --drill tests that the backup can be restored. It starts a temporary etcd and API server on this machine, in memory
    and on loopback only. The restored keys must match the hash that the members reported, the object count of each
    resource must match, and Secrets must decrypt. The result includes how long the drill took. The cluster is not
    contacted.

    `cpkit backup list` shows when each backup was last verified and drilled. Exits with 3 if a backup is damaged.
    """
    from cpkit.backup.archive import NoSuchBackup
    from cpkit.backup.store import find_backup, read_catalogue
    from cpkit.backup.verify import verify_backup
    from cpkit.operations.drill import DrillOptions, note_check, run_drill
    from cpkit.runs.run import Meter

    if scratch and not drill:
        raise UsageError("--scratch needs --drill")
    if bool(name) == everything:
        raise UsageError("name a backup, or pass --all", hint="The newest one is called latest.")
    view, code, results = run_view(), Exit.OK, []
    with _open_store(store, inventory) as (opened, cluster, trust):
        one = () if everything else (find_backup(opened, name, cluster, trust),)
        backups = one or read_catalogue(opened, cluster).backups
        if not backups:
            raise NoSuchBackup(f"{opened} holds no backup{f' of {cluster}' if cluster else ''}")
        key = decryption_wanted(backups, identity, passphrase_file)
        for manifest in backups:
            result: dict[str, Any] = {"name": manifest.name, "sound": True, "problem": "", "hint": "", "drill": None}
            its_key = _key_of(manifest, key, allow_unencrypted=allow_unencrypted)
            try:
                if drill:
                    result["drill"] = asdict(run_drill(DrillOptions(opened, manifest, its_key, scratch), view))
                else:
                    advance = Meter(view, manifest.snapshot.size).advance
                    verify_backup(opened, manifest, its_key, advance=advance)
                    note_check(opened, manifest, view)
            except CpkitError as error:
                code = max(code, error.code)
                result |= {"sound": False, "problem": error.message, "hint": error.hint}
            finally:
                view.pause()
            results.append(result)
            if output == "table":
                echo(_format_verified(result, manifest, trust))
    if output == "json":
        echo(_to_json(results))
    raise typer.Exit(code)


OPENED = """
{name} is served until Ctrl-C. In another terminal:

  export BACKUP={kubeconfig}
  kubectl --kubeconfig $BACKUP get all --all-namespaces
"""


@backup_app.command(
    name="open",
    epilog=examples(
        "cpkit backup open latest -i prod --identity ~/backup.key",
        "cpkit backup open prod-20310506T070809Z-r4711 --store /srv/backups --identity ~/backup.key",
    ),
)
def open_(
    name: NameArgument,
    inventory: InventoryOption = "",
    *,
    store: StoreOption = "",
    identity: IdentityOption = None,
    passphrase_file: PassphraseFileOption = None,
    allow_unencrypted: AllowUnencryptedOption = False,
    scratch: ScratchOption = None,
    output: OutputOption = "table",
) -> None:
    """Serve a backup locally, so that you can inspect it and copy objects with kubectl.

    A temporary etcd and API server run in memory and on loopback only, until you press Ctrl-C. The cluster is not
    contacted.
    """
    from cpkit.backup.store import find_backup
    from cpkit.operations.drill import DrillOptions, open_backup

    view = run_view(output)
    for each in (signal.SIGTERM, signal.SIGHUP):  # clean up when the terminal is closed, too
        signal.signal(each, signal.default_int_handler)
    with _open_store(store, inventory) as (opened, cluster, trust):
        manifest = find_backup(opened, name, cluster, trust)
        key = decryption_wanted((manifest,), identity, passphrase_file)
        key = _key_of(manifest, key, allow_unencrypted=allow_unencrypted)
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
    inventory: InventoryOption = "",
    *,
    store: StoreOption = "",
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
    dry_run: DryRunOption = False,
    yes: YesOption = False,
    output: OutputOption = "table",
) -> None:
    """Delete backups outside the retention policy, and files left by interrupted uploads.

    The newest backup and the newest backup that passed a drill are always kept. If the inventory sets backup_signers, a
    backup without a valid signature never displaces another backup.
    """
    from cpkit.backup.archive import now
    from cpkit.backup.store import Retention, open_store
    from cpkit.operations.backup import plan_prune, prune_backups

    spec = _read_spec(inventory)
    given = {"last": keep_last, "daily": keep_daily, "weekly": keep_weekly, "monthly": keep_monthly}
    rules = {name: getattr(spec, f"backup_keep_{name}", 0) if count is None else count for name, count in given.items()}
    with open_store(store_location_of(store, spec)) as opened:
        trust = _trust(spec)
        plan = plan_prune(opened, spec.cluster_name if spec else "", Retention(**rules), now(), trust)
        untrusted = [backup.name for backup, reasons in plan.backups if reasons and not trust.accepts(backup)]
        if untrusted:
            trust.warn(
                f"backups without a valid signature from a key in backup_signers: {len(untrusted)} kept until signed "
                "backups displace them. To delete one now: cpkit backup delete NAME"
            )
        text, view = _format_prune(plan, trust), run_view()
        if not dry_run and (plan.deleted or plan.leftovers):
            confirm_with(view, yes=yes)(text)
            prune_backups(opened, plan, view.say)
            text = f"Deleted {len(plan.deleted)} of {len(plan.backups)} backups."
        deleted = [each.name for each in plan.deleted]
        print_result(output, text, deleted=deleted, leftovers=plan.leftovers, untrusted=untrusted, dry_run=dry_run)


@backup_app.command(epilog=examples("cpkit backup delete prod-20310506T070809Z-r4711 -i prod"))
def delete(
    name: NameArgument,
    inventory: InventoryOption = "",
    *,
    store: StoreOption = "",
    ignore_not_found: Annotated[
        bool, typer.Option("--ignore-not-found", help="Succeed if the backup does not exist.")
    ] = False,
    yes: YesOption = False,
    output: OutputOption = "table",
) -> None:
    """Delete one backup.

    To delete old backups according to a retention policy, use `cpkit backup prune`.
    """
    from cpkit.backup.archive import NoSuchBackup
    from cpkit.backup.store import LATEST, delete_backup, find_backup

    if name == LATEST:
        raise UsageError(
            "name the backup: given again, latest would delete the next one", hint="See: cpkit backup list"
        )
    with _open_store(store, inventory) as (opened, cluster, trust):
        try:
            manifest = find_backup(opened, name, cluster, trust)
        except NoSuchBackup:
            if not ignore_not_found:
                raise
            print_result(output, f"{opened} holds no backup {name}.", deleted=[])
            return
        confirm_with(run_view(), yes=yes)(f"Delete this backup for good:\n{_format_backup(manifest, trust)}")
        delete_backup(opened, manifest)
    print_result(output, f"Deleted {manifest.name}.", deleted=[manifest.name])


@backup_app.command(epilog=examples("cpkit backup key ~/backup.key"))
def key(
    file: Annotated[Path, typer.Argument(help="File to create for the private key.")], output: OutputOption = "table"
) -> None:
    """Generate a key pair for encrypting backups.

    The private key is written to the file, and the public key is printed. Keep the file outside the cluster and the
    backup location. It decrypts every backup, and the backups cannot be read without it.
    """
    from cpkit.backup.keys import make_identity

    recipient = make_identity(file.expanduser())
    print_result(output, recipient, recipient=recipient, identity=file.expanduser())


def _to_json(value: Any) -> str:
    return json.dumps(value, indent=2, default=str)


def _format_taken(result: "BackupResult", store: str) -> str:
    manifest = result.manifest
    key = {"recipients": " --identity FILE", "passphrase": " --passphrase-file FILE"}.get(manifest.encryption, "")
    lines = [
        "",
        f"{manifest.name}: {_format_keys(manifest)}, {format_size(manifest.size)}, {_format_encryption(manifest)}",
        f"from {manifest.source.node} in {result.seconds:.1f} s, {result.rate / 1e6:.0f} MB/s, into {store}",
    ]
    if not manifest.source.quorum:
        lines.append("The cluster has no quorum: this is the data of one member, and may lack the last writes.")
    lines += [f"Without {text}" for text in manifest.without]
    lines += [
        "",
        f"Next: cpkit backup verify {manifest.name} --store {quote(str(store))}{key}",
        f"Run directory: {result.directory}",
    ]
    return "\n".join(lines)


def _list(found: "Catalogue", store: "Store", trust: "Trust") -> str:
    encryption = {"recipients": "key", "passphrase": "passphrase", "none": "NO"}
    rows = [
        (
            each.name,
            format_age(each.created),
            format_size(each.size),
            encryption[each.encryption],
            format_age(each.verified.at) if each.verified else "never",
            format_age(each.proven.at) if each.proven else "never",
            *(["yes" if trust.accepts(each) else "NO"] if trust.signers else []),
        )
        for each in found.backups
    ]
    columns = ("NAME", "AGE", "SIZE", "ENCRYPTED", "VERIFIED", "DRILLED", *(["SIGNED"] if trust.signers else []))
    lines = [table(columns, rows) if rows else f"{store} holds no backup."]
    lines += [f"broken: {text}" for text in found.broken]
    lines += [f"incomplete: {name}" for name in found.leftovers]
    return "\n".join(lines)


def _format_backup(manifest: "Manifest", trust: "Trust") -> str:
    versions = f"Kubernetes {manifest.kubernetes}, etcd {manifest.etcd}, storage {manifest.storage_version}"
    rows = {
        "name": manifest.name,
        "cluster": f"{manifest.cluster} ({manifest.cluster_id})",
        "created": f"{_format_time(manifest.created)}, {format_age(manifest.created)} ago",
        "revision": manifest.revision,
        "keys": "not counted" if manifest.keys is None else manifest.keys,
        "versions": versions,
        "nodes": ", ".join(f"{name} {address}" for name, address in manifest.nodes.items()),
        "from": f"{manifest.source.node}, {'with' if manifest.source.quorum else 'without'} quorum",
        "size": format_size(manifest.size),
        "encrypted": _format_encryption(manifest),
        "signed": trust.describe(manifest),
        "verified": _format_check(manifest.verified),
        "drilled": _format_check(manifest.proven),
    }
    return "\n".join(f"{name:11}{value}" for name, value in rows.items())


def _format_keys(manifest: "Manifest") -> str:
    return f"revision {manifest.revision}, {'keys not counted' if manifest.keys is None else f'{manifest.keys} keys'}"


def _format_verified(result: dict[str, Any], manifest: "Manifest", trust: "Trust") -> str:
    if not result["sound"]:
        return f"✗ {manifest.name}: {result['problem']}" + (f"\n  {result['hint']}" if result["hint"] else "")
    drill = result["drill"]
    if drill is None:
        origin = trust.describe(manifest)
        if manifest.encryption == "none" and not manifest.signer:
            origin += " and not encrypted, so anybody may have written it"
        return f"● {manifest.name} is intact: {_format_keys(manifest)}, {format_size(manifest.size)}, {origin}"
    compared = "no hash to compare" if drill["hash"] is None else f"HashKV {drill['hash']:08x} as on the members"
    return (
        f"● {manifest.name} was restored in {drill['seconds']:.1f} s, from the store to a ready API server\n"
        f"  revision {drill['revision']}, {compared}\n"
        f"  {drill['keys']} keys of {drill['resources']} resources, {drill['secrets']} Secrets decrypted\n"
        f"  {trust.describe(manifest)}"
    )


def _format_prune(plan: "PrunePlan", trust: "Trust") -> str:
    rows = [
        (
            "keep" if reasons else "delete",
            each.name,
            format_age(each.created),
            ", ".join(reasons),
            "" if trust.accepts(each) else "no valid signature",
        )
        for each, reasons in plan.backups
    ]
    lines = [table(("", "NAME", "AGE", "KEPT AS", ""), rows)] if rows else ["There is no backup."]
    lines += [f"delete  {name}, left over from an interrupted upload" for name in plan.leftovers]
    lines += [f"keep    {name}: the backup may be in progress" for name in plan.uploads]
    lines += [f"keep    broken: {text}" for text in plan.broken]
    return "\n".join(lines)


def _format_encryption(manifest: "Manifest") -> str:
    if manifest.encryption == "none":
        return "NOT encrypted"
    to = ", ".join(manifest.recipients)
    return "encrypted with a passphrase" if manifest.encryption == "passphrase" else f"encrypted to {to}"


def _format_check(check: "Verification | None") -> str:
    if check is None:
        return "never"
    took = f", restored in {check.drill.seconds:.1f} s" if check.drill else ""
    return f"{_format_time(check.at)} by {check.by}{took}"


def _format_time(at: datetime) -> str:
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def format_size(count: int) -> str:
    return f"{count / 1e6:.1f} MB" if count >= 1e5 else f"{count} B"


def format_age(at: datetime) -> str:
    """Format how long ago it was, in one unit."""
    seconds = int((datetime.now(UTC) - at).total_seconds())
    if seconds < 0:
        return "in the future"
    units = ((86400, "d"), (3600, "h"), (60, "min"))
    return next((f"{seconds // unit} {name}" for unit, name in units if seconds >= unit), f"{seconds} s")


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Draw a table whose columns are never cut."""
    drawn = Table(*columns, box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for row in rows:
        drawn.add_row(*row)
    console = Terminal(width=400, no_color=True)
    with console.capture() as captured:
        console.print(drawn)
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


restore_app = new_app("""Restore a cluster from a backup.""")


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
    backup: NameArgument = "latest",
    *,
    inventory: InventoryOption,
    store: StoreOption = "",
    identity: IdentityOption = None,
    passphrase_file: PassphraseFileOption = None,
    allow_unencrypted: AllowUnencryptedOption = False,
    confirm: ConfirmOption = "",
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
    lost: LostOption = None,
    ignore: IgnoreOption = None,
    dry_run: DryRunOption = False,
    no_backup: Annotated[bool, typer.Option("--no-backup", help="Do not take a new backup after the restore.")] = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Restore etcd on all control-plane nodes at once, or resume an interrupted restore.

    Before stopping anything, cpkit checks the entire backup, the keys, the versions, the disks, and every node. The old
    data is moved aside, never deleted. No member starts on the restored data until all members have it.

    After an interruption, run the same command to resume, or use --abort to return to the old data.
    """
    from cpkit.backup.keys import require_encrypted
    from cpkit.backup.store import LATEST, open_store
    from cpkit.change.refusals import require_one_etcd
    from cpkit.operations.restore.checks import RestoreOptions, choose_backup
    from cpkit.operations.restore.restore import abort_restore, restore_etcd

    cluster = load_cluster(inventory, ask_become_pass, kubespray="recover-control-plane.yml, as docs/backup.md shows")
    require_one_etcd(cluster)
    view = run_view(output)
    asking = confirm_by_name(view, cluster.name, confirm)
    gone = split_names(lost)
    if abort:
        with view:
            back = abort_restore(cluster, view, confirm=asking, lost=gone)
        print_result(output, f"{cluster.name} has the data from before the restore.", **asdict(back))
        return
    location = store_location_of(store, cluster.spec)
    with open_store(location) as opened:
        manifest = choose_backup(opened, backup, cluster.name, _trust(cluster.spec))
    key = decryption_wanted((manifest,), identity, passphrase_file)
    key = _key_of(manifest, key, allow_unencrypted=allow_unencrypted)
    require_encrypted(manifest, key)
    options = RestoreOptions(
        location, manifest, key, backup != LATEST, again, dry_run, gone, other_machines, split_names(ignore)
    )
    with view:
        done = restore_etcd(cluster, options, view, confirm=asking)
    if dry_run:
        print_result(output, "\nDry run: everything was checked, nothing was changed.", **asdict(done))
        return
    fresh = "" if no_backup else _new_backup(cluster, location, view)
    print_result(output, restore_summary(cluster, done, fresh), **asdict(done), new_backup=fresh)


def _new_backup(cluster: "Cluster", location: str, listener: "Listener") -> str:
    """Back up what was restored, if the inventory has a key to encrypt it to; returns its name."""
    from cpkit.backup import keys
    from cpkit.backup.take import BackupOptions, take_backup

    if not cluster.spec.backup_recipients:
        listener.say("the inventory sets no backup_recipients, so no new backup was taken")
        return ""
    try:
        key = keys.recipients(cluster.spec.backup_recipients)
        return take_backup(cluster, BackupOptions(location, key), listener).manifest.name
    except CpkitError as error:
        listener.say(f"the restore is done, but no new backup could be taken: {error}")
        return ""


def restore_summary(cluster: "Cluster", done: "RestoreResult", fresh: str) -> str:
    lines = [
        f"\n{cluster.name} is restored from {done.backup} and healthy. {done.seconds:.1f} s",
        f"  revision {done.revision} in the backup, {done.now} now; clients relist",
    ]
    lines += [f"  API during the restore: {done.availability}"] if done.availability else []
    lines += [f"  the old data is kept in {place}" for place in done.aside]
    lines.append(f"  new backup: {fresh}" if fresh else "  Take a new backup: cpkit backup etcd")
    return "\n".join([*lines, f"Run directory: {done.directory}"])
