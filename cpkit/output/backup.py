"""Format backups and the results of backup and restore commands."""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from shlex import quote
from typing import Any

from rich.table import Table

from cpkit.backup.archive import Manifest, Verification
from cpkit.backup.catalog import Catalog, Trust
from cpkit.backup.retention import PrunePlan
from cpkit.backup.store import Store
from cpkit.backup.take import BackupResult
from cpkit.inventory.cluster import Cluster
from cpkit.operations.restore.restore import RestoreResult
from cpkit.output.terminal import Terminal
from cpkit.text import counted, format_time

OPENED = """
Serving {name} until you press Ctrl-C. In another terminal, run:

  export BACKUP={kubeconfig}
  kubectl --kubeconfig $BACKUP get all --all-namespaces
"""


def backup_summary(result: BackupResult, store: str) -> str:
    manifest = result.manifest
    key = {"recipients": " --identity FILE", "passphrase": " --passphrase-file FILE"}.get(manifest.encryption, "")
    lines = [
        "",
        f"{manifest.name}: {_format_keys(manifest)}, {format_size(manifest.size)}, {_format_encryption(manifest)}",
        f"from {manifest.source.node} in {result.seconds:.1f} s, {result.rate / 1e6:.0f} MB/s, to {store}",
    ]
    if not manifest.source.quorum:
        lines.append(
            "etcd has no quorum. This backup has the data of one member, and may be missing the most recent writes."
        )
    lines += [f"Omitted: {text}" for text in manifest.without]
    lines += [
        "",
        f"Next: cpkit backup verify {manifest.name} --store {quote(str(store))}{key}",
        f"Run directory: {result.directory}",
    ]
    return "\n".join(lines)


def catalog_text(catalog: Catalog, store: Store, trust: Trust) -> str:
    encryption = {"recipients": "key", "passphrase": "passphrase", "none": "NO"}
    rows = [
        (
            backup.name,
            format_age(backup.created),
            format_size(backup.size),
            encryption[backup.encryption],
            format_age(backup.verified.at) if backup.verified else "never",
            format_age(backup.proven.at) if backup.proven else "never",
            *(["yes" if trust.accepts(backup) else "NO"] if trust.signers else []),
        )
        for backup in catalog.backups
    ]
    columns = ("NAME", "AGE", "SIZE", "ENCRYPTED", "VERIFIED", "DRILLED", *(["SIGNED"] if trust.signers else []))
    lines = [table(columns, rows) if rows else f"No backups found in {store}."]
    lines += [f"broken: {text}" for text in catalog.broken]
    lines += [f"incomplete: {name}" for name in catalog.leftovers]
    return "\n".join(lines)


def backup_text(manifest: Manifest, trust: Trust) -> str:
    versions = f"Kubernetes {manifest.kubernetes}, etcd {manifest.etcd}, storage {manifest.storage_version}"
    rows = {
        "name": manifest.name,
        "cluster": f"{manifest.cluster} ({manifest.cluster_id})",
        "created": f"{format_time(manifest.created.timestamp())}, {format_age(manifest.created)} ago",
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


def _format_keys(manifest: Manifest) -> str:
    return f"revision {manifest.revision}, {'keys not counted' if manifest.keys is None else f'{manifest.keys} keys'}"


def verification_text(result: dict[str, Any], manifest: Manifest, trust: Trust) -> str:
    if not result["sound"]:
        return f"✗ {manifest.name}: {result['problem']}" + (f"\n  {result['hint']}" if result["hint"] else "")
    drill = result["drill"]
    if drill is None:
        origin = trust.describe(manifest)
        if manifest.encryption == "none" and not manifest.signer:
            origin += " and not encrypted, so anyone could have written it"
        return f"● {manifest.name} is intact: {_format_keys(manifest)}, {format_size(manifest.size)}, {origin}"
    compared = "no hash to compare" if drill["hash"] is None else f"HashKV {drill['hash']:08x} matches the members"
    return (
        f"● {manifest.name} was restored in {drill['seconds']:.1f} s, from the backup location to a ready API server\n"
        f"  revision {drill['revision']}, {compared}\n"
        f"  {drill['keys']} keys of {drill['resources']} resources, {counted(drill['secrets'], 'Secret')} decrypted\n"
        f"  {trust.describe(manifest)}"
    )


def prune_text(plan: PrunePlan, trust: Trust) -> str:
    rows = [
        (
            "keep" if reasons else "delete",
            backup.name,
            format_age(backup.created),
            ", ".join(reasons),
            "" if trust.accepts(backup) else "no valid signature",
        )
        for backup, reasons in plan.backups
    ]
    lines = [table(("", "NAME", "AGE", "KEPT AS", ""), rows)] if rows else ["No backups found."]
    lines += [f"delete  {name}, left over from an interrupted upload" for name in plan.leftovers]
    lines += [f"keep    {name}: the backup may be in progress" for name in plan.uploads]
    lines += [f"keep    broken: {text}" for text in plan.broken]
    return "\n".join(lines)


def _format_encryption(manifest: Manifest) -> str:
    if manifest.encryption == "none":
        return "NOT encrypted"
    to = ", ".join(manifest.recipients)
    return "encrypted with a passphrase" if manifest.encryption == "passphrase" else f"encrypted to {to}"


def _format_check(check: Verification | None) -> str:
    if check is None:
        return "never"
    took = f", restored in {check.drill.seconds:.1f} s" if check.drill else ""
    return f"{format_time(check.at.timestamp())} by {check.by}{took}"


def format_size(count: int) -> str:
    return f"{count / 1e6:.1f} MB" if count >= 1e5 else f"{count} B"


def format_age(at: datetime) -> str:
    """Format the time since `at` in its largest unit."""
    seconds = int((datetime.now(UTC) - at).total_seconds())
    if seconds < 0:
        return "in the future"
    units = ((86400, "d"), (3600, "h"), (60, "min"))
    return next((f"{seconds // unit} {name}" for unit, name in units if seconds >= unit), f"{seconds} s")


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table without truncating any column."""
    drawn = Table(*columns, box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for row in rows:
        drawn.add_row(*row)
    console = Terminal(width=400, no_color=True)
    with console.capture() as captured:
        console.print(drawn)
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


def restore_summary(cluster: Cluster, result: RestoreResult, new_backup: str) -> str:
    lines = [
        f"\n{cluster.name} is restored from {result.backup} and healthy. {result.seconds:.1f} s",
        f"  the etcd revision was raised from {result.revision} to {result.now}, so that clients relist",
    ]
    lines += [f"  API during the restore: {result.availability}"] if result.availability else []
    lines += [f"  the old data is kept in {place}" for place in result.aside]
    lines.append(f"  new backup: {new_backup}" if new_backup else "  Take a new backup: cpkit backup etcd")
    return "\n".join([*lines, f"Run directory: {result.directory}"])
