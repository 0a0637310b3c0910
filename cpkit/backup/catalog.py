"""List, find, and delete the backups in a backup location, and decide which ones to trust."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime

from cpkit.backup.archive import (
    CHECKS,
    LARGEST_MANIFEST,
    MANIFEST,
    SIGNATURE,
    Checks,
    DamagedBackup,
    Manifest,
    NoSuchBackup,
    Verification,
    checks_from_json,
    parse_name,
    to_json,
)
from cpkit.backup.schema1 import format_streams, manifest_from_json, streams
from cpkit.backup.signature import public_half, sign, signer_of
from cpkit.backup.store import Store, StoreError

LATEST = "latest"


@dataclass(frozen=True)
class Catalog:
    """The backups of one cluster, or of all clusters, in a backup location."""

    backups: tuple[Manifest, ...]  # newest first
    broken: tuple[str, ...] = ()  # unreadable manifests, and backups with missing or truncated objects
    leftovers: tuple[str, ...] = ()  # objects left by interrupted uploads or deletions


def read_catalog(store: Store, cluster: str = "") -> Catalog:
    sizes = {
        name: size
        for name, size in store.sizes().items()
        if (parsed := parse_name(name)) and cluster in ("", parsed.cluster)
    }
    names = {name.removesuffix(MANIFEST) for name in sizes if name.endswith(MANIFEST)}
    backups, broken = [], []
    for name in sorted(names):
        try:
            backups.append(_read_complete(store, name, sizes))
        except DamagedBackup as error:
            broken.append(error.message)
        except StoreError:
            if store.exists(name + MANIFEST):  # otherwise someone has just deleted it
                raise
    leftovers = tuple(sorted(name for name in sizes if name.partition(".")[0] not in names))
    return Catalog(newest_first(backups), (*broken, *format_streams(sizes)), leftovers)


def _read_complete(store: Store, name: str, sizes: Mapping[str, int]) -> Manifest:
    manifest = _read(store, name, sizes)
    for object_name, expected in manifest.objects.items():
        if sizes.get(object_name) != expected.size:
            raise DamagedBackup(f"{object_name} has {sizes.get(object_name, 0)} of {expected.size} bytes")
    return manifest


def _read(store: Store, name: str, existing: Collection[str]) -> Manifest:
    """Read a manifest together with its signature and recorded checks."""
    written = store.read(name + MANIFEST, LARGEST_MANIFEST)
    manifest = manifest_from_json(written, name)

    def read_sidecar(ending: str) -> bytes:
        with suppress(DamagedBackup):  # treat an oversized file as missing, so that it cannot hide the backup
            if name + ending in existing:
                return store.read(name + ending, LARGEST_MANIFEST)
        return b""

    manifest = replace(manifest, signer=signer_of(written, read_sidecar(SIGNATURE)))
    checks = read_sidecar(CHECKS)
    return manifest.with_checks(checks_from_json(checks)) if checks else manifest


def write_manifest(store: Store, manifest: Manifest, signing_key: str = "") -> Manifest:
    """Publish a backup, signed if there is a key. The manifest is never rewritten: it may contain the only key."""
    text = to_json(manifest)
    if signing_key:
        store.put(manifest.name + SIGNATURE, sign(text, signing_key))
    store.put(manifest.name + MANIFEST, text)
    return replace(manifest, signer=public_half(signing_key) if signing_key else "")


@dataclass(frozen=True)
class Trust:
    """Decides which backups to trust: those signed by a key in the inventory's backup_signers."""

    signers: Collection[str] = ()
    warn: Callable[[str], None] = lambda _: None

    def accepts(self, manifest: Manifest) -> bool:
        return not self.signers or manifest.signer in self.signers

    def latest(self, backups: Sequence[Manifest]) -> Manifest:
        """Select the newest trusted backup, or if there is none, the newest one with a warning.

        Untrusted backups are left out before sorting, because their dates may be forged.
        """
        trusted = newest_first(filter(self.accepts, backups))
        if not trusted:
            newest = backups[0]
            self.warn(f"no backup here has a valid signature; {newest.name} is {self.describe(newest)}")
            return newest
        others = (backup for backup in backups if not self.accepts(backup))
        if newer := next((backup for backup in others if newest_first((trusted[0], backup))[0] is backup), None):
            self.warn(f"{newer.name} is newer, but {self.describe(newer)}; to use it, specify its name")
        return trusted[0]

    def describe(self, manifest: Manifest) -> str:
        if not manifest.signer:
            return "not signed"
        if manifest.signer in self.signers:
            return "signed by this cluster"
        return f"signed by {manifest.signer}" + (", which is not in backup_signers" if self.signers else "")


def find_backup(store: Store, name: str, cluster: str = "", trust: Trust = Trust()) -> Manifest:
    """Find a backup by name, or the latest backup."""
    if name == LATEST:
        backups = read_catalog(store, cluster).backups
        if not backups:
            raise NoSuchBackup(f"no backups{f' of {cluster}' if cluster else ''} found in {store}")
        return trust.latest(backups)
    if parse_name(name) is None:
        raise NoSuchBackup(f"{name!r} is not a backup name", hint="List backups: cpkit backup list")
    name, sizes = name.partition(".")[0], store.sizes()
    if name + MANIFEST not in sizes:
        incomplete = any(stored.startswith(f"{name}.") for stored in sizes)
        why = ": its upload was interrupted" if incomplete else ""
        raise NoSuchBackup(f"backup {name} not found in {store}{why}", hint="List backups: cpkit backup list")
    manifest = _read(store, name, sizes)
    if not trust.accepts(manifest):
        trust.warn(f"{name} is {trust.describe(manifest)}: anyone with write access to {store} could have created it")
    return manifest


def record_check(
    store: Store, manifest: Manifest, verified: Verification, proven: Verification | None = None
) -> Manifest:
    """Record when a backup was verified and drilled, in a file next to its manifest."""
    current = _read(store, manifest.name, store.sizes())
    checks = Checks(verified, proven or current.proven)
    store.put(manifest.name + CHECKS, to_json(checks))
    return current.with_checks(checks)


def delete_backup(store: Store, manifest: Manifest) -> None:
    """Delete a backup. The manifest goes first, so that a partly deleted backup is never listed."""
    stream_objects = streams(store.sizes()).get(manifest.name, []) if manifest.schema == 1 else []
    sidecars = (manifest.name + CHECKS, manifest.name + SIGNATURE)
    for name in (manifest.name + MANIFEST, *manifest.objects, *sidecars, *stream_objects):
        store.delete(name)


def newest_first(backups: Iterable[Manifest]) -> tuple[Manifest, ...]:
    """Sort by revision, so that a wrong clock does not hide the newest backup.

    Revisions are comparable only within one etcd cluster. If two clusters share a name, the one that was backed up last
    counts as newer.
    """
    latest: dict[str, datetime] = {}
    backups = list(backups)
    for backup in backups:
        latest[backup.cluster_id] = max(backup.created, latest.get(backup.cluster_id, backup.created))

    def key(backup: Manifest) -> tuple[datetime, str, int, datetime]:
        return latest[backup.cluster_id], backup.cluster_id, backup.revision, backup.created

    return tuple(sorted(backups, key=key, reverse=True))
