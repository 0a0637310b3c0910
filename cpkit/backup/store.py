"""Where backups are kept: a directory, an SFTP server or an S3 bucket; which there are, and which may be deleted."""

import errno
import hashlib
import io
import os
from base64 import b64encode
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import parse_qsl, unquote, urlsplit

from cpkit.backup.archive import (
    CHECKS,
    LARGEST_MANIFEST,
    MANIFEST,
    SIGNATURE,
    BackupError,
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
from cpkit.errors import UsageError
from cpkit.inventory.cluster import Node, SshTarget
from cpkit.inventory.spec import store_location
from cpkit.ssh import connect

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

LATEST = "latest"
SFTP_TIMEOUT = 30.0
S3_OPTIONS = ("endpoint", "region", "profile")


class StoreError(BackupError):
    """The store cannot be reached, refuses, or is full."""


@dataclass(frozen=True)
class Store:
    """The objects right below one path of a file system."""

    location: str
    fs: "AbstractFileSystem"
    root: str
    errors: tuple[type[Exception], ...]  # that the file system raises

    def __str__(self) -> str:
        return self.location

    @property
    def in_s3(self) -> bool:
        return "s3" in self.fs.protocol

    def require_writable_place(self) -> None:
        """Fail if nothing can be stored here: before a cluster is read for it."""
        if self.in_s3:
            self.sizes()
        else:
            with self._translate_errors():
                self._make_directory()

    def sizes(self) -> dict[str, int]:
        """List the objects with their sizes."""
        with self._translate_errors():
            try:
                rows = self.fs.ls(self.root, detail=True)
            except FileNotFoundError as error:
                # S3 has no directories; only the bucket can be missing.
                answer = getattr(error.__cause__, "response", {}).get("Error", {})
                if not self.in_s3 or answer.get("Code") == "NoSuchBucket":
                    raise
                rows = []
        return {row["name"].rpartition("/")[2]: row["size"] for row in rows if row["type"] == "file"}

    @contextmanager
    def open(self, name: str) -> Iterator[IO[bytes]]:
        with self._translate_errors(), self.fs.open(self._path(name), "rb") as file:
            yield file

    @contextmanager
    def create(self, name: str) -> Iterator[IO[bytes]]:
        """Write an object; what an error leaves of it is for the caller to delete."""
        with self._translate_errors():
            self._make_directory()
            with self.fs.open(self._path(name), "wb") as file:
                local = "file" in self.fs.protocol
                if local:
                    os.fchmod(file.fileno(), 0o600)
                yield file
                if local:
                    file.flush()
                    os.fsync(file.fileno())

    def read(self, name: str, limit: int) -> bytes:
        """Read an object that may have so many bytes."""
        with self.open(name) as file:
            data = file.read(limit + 1)
        if len(data) > limit:
            raise DamagedBackup(f"{name} is larger than {limit >> 20} MiB, so it is none of cpkit's")
        return data

    def exists(self, name: str) -> bool:
        with self._translate_errors():
            return bool(self.fs.exists(self._path(name)))

    def put(self, name: str, data: bytes) -> None:
        """Write a small object, whole or not at all."""
        if self.in_s3:  # where an upload is visible only once it is whole
            with self._translate_errors():
                self.fs.pipe_file(self._path(name), data)
            return
        new = f"{name}.new"
        try:
            with self.create(new) as file:
                file.write(data)
            self._require_content(new, data)
            with self._translate_errors():
                self._rename(new, name)
        except BaseException:
            with suppress(StoreError):
                self.delete(new)
            raise

    def _require_content(self, name: str, data: bytes) -> None:
        with self.open(name) as file:
            if file.read(len(data) + 1) != data:
                raise StoreError(f"{self} does not return what was written to it", hint="Check its disk.")

    def delete(self, name: str) -> None:
        """Delete an object; it may be gone already."""
        with self._translate_errors(), suppress(FileNotFoundError):
            self.fs.rm_file(self._path(name))

    def _rename(self, name: str, to: str) -> None:
        try:
            self.fs.mv(self._path(name), self._path(to))
        except FileNotFoundError:
            raise
        except OSError:
            # An SFTP server may know no other way to rename than one that replaces nothing.
            if "sftp" not in self.fs.protocol:
                raise
            self.delete(to)
            self.fs.ftp.rename(self._path(name), self._path(to))

    def _path(self, name: str) -> str:
        return f"{self.root}/{name}"

    def _make_directory(self) -> None:
        """Create the directory for its owner alone; the one above must exist, or a disk may not be mounted."""
        if not self.in_s3 and not self.fs.exists(self.root):
            self.fs.mkdir(self.root, create_parents=False, mode=0o700)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            raise StoreError(f"{self}: no such file or directory") from error
        except self.errors as error:
            full = getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
            hint = "Make room, or delete old backups: cpkit backup prune" if full else ""
            reason = getattr(error, "strerror", "") or error or type(error).__name__
            raise StoreError(f"{self}: {reason}", hint=hint) from error


def same_place(location: str) -> str:
    """What two locations of the same store have in common, however they are written."""
    parts = urlsplit(location)
    server = dict(parse_qsl(parts.query)).get("endpoint", "")
    port = parts.port or (22 if parts.scheme == "sftp" else "")
    return f"{parts.scheme}://{parts.hostname or ''}:{port}{parts.path.rstrip('/')}?{server}"


@contextmanager
def open_store(location: str) -> Iterator[Store]:
    """Open a path, or an sftp:// or s3:// URL."""
    try:
        store_location(location)
    except ValueError as error:
        raise UsageError(f"the store's location {error}" if "must" in str(error) else str(error)) from None
    parts = urlsplit(location)
    if parts.scheme == "sftp":
        with _open_sftp(location) as store:
            yield store
    elif parts.scheme == "s3":
        yield _open_s3(location)
    else:
        from fsspec.implementations.local import LocalFileSystem

        path = str(Path(unquote(parts.path) if parts.scheme else location).expanduser().absolute())
        yield Store(path, LocalFileSystem(), path, (OSError,))


class _Upload(io.RawIOBase):
    """A file on an SFTP server whose writes do not wait for each other's answers.

    paramiko reads these answers only with a write that waits, so the last one does: else a full disk goes unnoticed.
    """

    def __init__(self, file: Any) -> None:
        file.set_pipelined(True)
        self._file, self._last = file, b""

    def write(self, data: Any) -> int:
        if self._last:
            self._file.write(self._last)
        self._last = bytes(data)
        return len(data)

    def close(self) -> None:
        if self.closed:
            return
        try:
            self._file.set_pipelined(False)
            self._file.write(self._last)
        finally:
            super().close()
            self._file.close()


@contextmanager
def _open_sftp(location: str) -> Iterator[Store]:
    """Connect as to nodes: with the user's keys and jump hosts, and only to host keys that are known."""
    from fsspec.implementations.sftp import SFTPFileSystem
    from paramiko import SSHException

    class Sftp(SFTPFileSystem):  # type: ignore[misc]
        def _connect(self) -> None:
            self.ftp = self.ssh_kwargs["client"]

        def _open(self, path: str, mode: str = "rb", **_: object) -> Any:
            file = self.ftp.open(path, mode)
            if mode == "rb":
                file.prefetch(max_concurrent_requests=128)
                return file
            with suppress(OSError):  # some servers have no modes
                file.chmod(0o600)
            return _Upload(file)

    parts = urlsplit(location)
    host = parts.hostname or ""
    target = SshTarget(host, port=parts.port or 22, user=unquote(parts.username or ""), become=False)
    with (
        connect(Node(host, host, "load_balancer", target), timeout=10) as connection,
        connection.sftp(timeout=SFTP_TIMEOUT) as client,
    ):
        root = unquote(parts.path).removeprefix("/~/").rstrip("/")
        fs = Sftp(host, client=client, skip_instance_cache=True)
        yield Store(location, fs, root, (OSError, EOFError, SSHException))


def _open_s3(location: str) -> Store:
    """Use the credentials that every AWS client finds."""
    try:
        from aiobotocore.session import AioSession
        from botocore.exceptions import BotoCoreError
        from s3fs import S3FileSystem
    except ImportError as error:
        raise UsageError(
            "a store in S3 needs the package s3fs", hint="In cpkit's checkout: pip install '.[s3]'"
        ) from error

    parts = urlsplit(location)
    options = dict(parse_qsl(parts.query))
    unknown = sorted(set(options) - set(S3_OPTIONS))
    if unknown:
        raise UsageError(f"unknown option {unknown[0]!r} of an S3 store", hint=f"Known are {', '.join(S3_OPTIONS)}.")
    session = AioSession(profile=options.get("profile"))
    for operation in ("PutObject", "UploadPart"):
        session.register(f"before-call.s3.{operation}", _add_digest)
    fs = S3FileSystem(
        session=session,
        endpoint_url=options.get("endpoint"),
        client_kwargs={"region_name": options["region"]} if "region" in options else {},
        config_kwargs={
            "connect_timeout": 10,
            "read_timeout": 60,
            # Not every server knows the newer checksums. A bucket with Object Lock asks for one, and takes Content-MD5.
            "request_checksum_calculation": "when_required",
            "response_checksum_validation": "when_required",
        },
        fixed_upload_size=True,  # Cloudflare R2 takes no other parts
        use_listings_cache=False,
        skip_instance_cache=True,
    )
    root = f"{parts.netloc}{parts.path}".rstrip("/")
    return Store(f"s3://{root}", fs, root, (OSError, BotoCoreError))


def _add_digest(params: dict[str, Any], **_: object) -> None:
    body = params["body"]
    data = body.getbuffer() if isinstance(body, io.BytesIO) else body
    digest = hashlib.md5(data, usedforsecurity=False).digest()
    params["headers"]["Content-MD5"] = b64encode(digest).decode()


@dataclass(frozen=True)
class Catalogue:
    """What a store holds of one cluster, or of all."""

    backups: tuple[Manifest, ...]  # newest first
    broken: tuple[str, ...] = ()  # manifests that cannot be read, or whose objects are missing or cut off
    leftovers: tuple[str, ...] = ()  # objects of uploads or deletions that were interrupted


def read_catalogue(store: Store, cluster: str = "") -> Catalogue:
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
            if store.exists(name + MANIFEST):  # otherwise somebody has just deleted it
                raise
    leftovers = tuple(sorted(name for name in sizes if name.partition(".")[0] not in names))
    return Catalogue(newest_first(backups), (*broken, *format_streams(sizes)), leftovers)


def _read_complete(store: Store, name: str, sizes: Mapping[str, int]) -> Manifest:
    manifest = _read(store, name, sizes)
    for object_name, expected in manifest.objects.items():
        if sizes.get(object_name) != expected.size:
            raise DamagedBackup(f"{object_name} has {sizes.get(object_name, 0)} of {expected.size} bytes")
    return manifest


def _read(store: Store, name: str, existing: Collection[str]) -> Manifest:
    """Read a manifest, and the checks since then."""
    written = store.read(name + MANIFEST, LARGEST_MANIFEST)
    manifest = manifest_from_json(written, name)

    def beside(ending: str) -> bytes:
        with suppress(DamagedBackup):  # an oversized file is as good as a missing one: it must not hide the backup
            if name + ending in existing:
                return store.read(name + ending, LARGEST_MANIFEST)
        return b""

    manifest = replace(manifest, signer=signer_of(written, beside(SIGNATURE)))
    checks = beside(CHECKS)
    return manifest.with_checks(checks_from_json(checks)) if checks else manifest


def write_manifest(store: Store, manifest: Manifest, signing_key: str = "") -> Manifest:
    """Make a backup exist, signed if there is a key. It is never written again: it may hold the only key."""
    text = to_json(manifest)
    if signing_key:
        store.put(manifest.name + SIGNATURE, sign(text, signing_key))
    store.put(manifest.name + MANIFEST, text)
    return replace(manifest, signer=public_half(signing_key) if signing_key else "")


@dataclass(frozen=True)
class Trust:
    """Whose backups are believed: those of the keys that the inventory names."""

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
            self.warn(f"{newer.name} is newer, but {self.describe(newer)}: to use it, name it")
        return trusted[0]

    def describe(self, manifest: Manifest) -> str:
        if not manifest.signer:
            return "not signed"
        if manifest.signer in self.signers:
            return "signed by this cluster"
        return f"signed by {manifest.signer}" + (", which backup_signers does not name" if self.signers else "")


def find_backup(store: Store, name: str, cluster: str = "", trust: Trust = Trust()) -> Manifest:
    """Find a backup by its name, or the latest."""
    if name == LATEST:
        backups = read_catalogue(store, cluster).backups
        if not backups:
            raise NoSuchBackup(f"{store} holds no backup{f' of {cluster}' if cluster else ''}")
        return trust.latest(backups)
    if parse_name(name) is None:
        raise NoSuchBackup(f"{name!r} is not the name of a backup", hint="List them with: cpkit backup list")
    name, sizes = name.partition(".")[0], store.sizes()
    if name + MANIFEST not in sizes:
        incomplete = any(each.startswith(f"{name}.") for each in sizes)
        why = ": its upload was interrupted" if incomplete else ""
        raise NoSuchBackup(f"{store} holds no backup {name}{why}", hint="List them with: cpkit backup list")
    manifest = _read(store, name, sizes)
    if not trust.accepts(manifest):
        trust.warn(f"{name} is {trust.describe(manifest)}: anyone with write access to {store} could have created it")
    return manifest


def record_check(
    store: Store, manifest: Manifest, verified: Verification, proven: Verification | None = None
) -> Manifest:
    """Note beside the manifest when a backup was verified, and restored by a drill."""
    current = _read(store, manifest.name, store.sizes())
    checks = Checks(verified, proven or current.proven)
    store.put(manifest.name + CHECKS, to_json(checks))
    return current.with_checks(checks)


def delete_backup(store: Store, manifest: Manifest) -> None:
    """Delete the manifest first, so that an interrupted deletion leaves nothing that is listed."""
    followed = streams(store.sizes()).get(manifest.name, []) if manifest.schema == 1 else []
    beside = (manifest.name + CHECKS, manifest.name + SIGNATURE)
    for name in (manifest.name + MANIFEST, *manifest.objects, *beside, *followed):
        store.delete(name)


@dataclass(frozen=True)
class Retention:
    """How many backups to keep: the newest ones, and the newest one of each day, week and month."""

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    @property
    def keeps_nothing(self) -> bool:
        return not (self.last or self.daily or self.weekly or self.monthly)


PERIODS = {"daily": "%Y-%m-%d", "weekly": "%G-W%V", "monthly": "%Y-%m"}


def newest_first(backups: Iterable[Manifest]) -> tuple[Manifest, ...]:
    """Sort by revision, so that a wrong clock does not hide the newest.

    Revisions compare within one cluster only: of two with the same name, the one backed up last counts as newer.
    """
    latest: dict[str, datetime] = {}
    backups = list(backups)
    for each in backups:
        latest[each.cluster_id] = max(each.created, latest.get(each.cluster_id, each.created))

    def key(each: Manifest) -> tuple[datetime, str, int, datetime]:
        return latest[each.cluster_id], each.cluster_id, each.revision, each.created

    return tuple(sorted(backups, key=key, reverse=True))


def reasons_to_keep(backups: Iterable[Manifest], retention: Retention) -> list[tuple[Manifest, list[str]]]:
    """List backups, newest first, with the reasons to keep each.

    The newest one, and the newest one that a drill has restored, are always kept.
    """
    ordered = newest_first(backups)
    reasons: dict[str, list[str]] = {each.name: [] for each in ordered}

    def keep(kept: Sequence[Manifest], reason: str) -> None:
        for each in kept:
            reasons[each.name].append(reason)

    keep(ordered[: retention.last], "last")
    for rule, period in PERIODS.items():
        newest: dict[str, Manifest] = {}
        for each in ordered:
            newest.setdefault(each.created.astimezone(UTC).strftime(period), each)
        keep([newest[name] for name in sorted(newest, reverse=True)[: getattr(retention, rule)]], rule)
    keep(ordered[:1], "newest")
    keep([each for each in ordered if each.proven][:1], "newest drilled")
    return [(each, reasons[each.name]) for each in ordered]


def apply_retention(
    backups: Sequence[Manifest], retention: Retention, trust: Trust
) -> list[tuple[Manifest, list[str]]]:
    """List backups with the reasons to keep each, the trusted ones first. Only trusted backups displace others.

    Each untrusted backup competes with the trusted ones alone. So the unsigned backups of earlier releases age out as
    signed ones are taken, and a forged backup cannot push them out either.
    """
    trusted = [backup for backup in backups if trust.accepts(backup)]
    decisions = reasons_to_keep(trusted, retention)
    for backup in backups:
        if not trust.accepts(backup):
            decisions += [pair for pair in reasons_to_keep([*trusted, backup], retention) if pair[0] is backup]
    return decisions


def interrupted_uploads(leftovers: Iterable[str], now: datetime, age: timedelta) -> tuple[str, ...]:
    """Select the leftovers that are too old to belong to a backup that is being taken."""
    return tuple(name for name in leftovers if (parsed := parse_name(name)) and now - parsed.created > age)
