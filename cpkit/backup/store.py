"""Backup locations: a local directory, an SFTP server, or an S3 bucket."""

import errno
import hashlib
import io
import os
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import parse_qsl, unquote, urlsplit

from cpkit.backup.archive import BackupError, DamagedBackup
from cpkit.errors import UsageError
from cpkit.inventory.cluster import Node, SshTarget
from cpkit.inventory.validators import store_location
from cpkit.ssh import connect

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

SFTP_TIMEOUT = 30.0
S3_OPTIONS = ("endpoint", "region", "profile")


class StoreError(BackupError):
    """The backup location is unreachable, denies access, or is full."""


@dataclass(frozen=True)
class Store:
    """A backup location: the objects directly under one path of a file system."""

    location: str
    fs: "AbstractFileSystem"
    root: str
    errors: tuple[type[Exception], ...]  # the exceptions that the file system raises

    def __str__(self) -> str:
        return self.location

    @property
    def in_s3(self) -> bool:
        return "s3" in self.fs.protocol

    def require_writable_place(self) -> None:
        """Fail early if the location is unusable, before any data is read from the cluster."""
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
        """Open an object for writing. After an error, the caller must delete the partial object."""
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
        """Read an object of at most `limit` bytes."""
        with self.open(name) as file:
            data = file.read(limit + 1)
        if len(data) > limit:
            raise DamagedBackup(f"{name} is larger than {limit >> 20} MiB, so it is not a valid cpkit file")
        return data

    def exists(self, name: str) -> bool:
        with self._translate_errors():
            return bool(self.fs.exists(self._path(name)))

    def put(self, name: str, data: bytes) -> None:
        """Write a small object atomically."""
        if self.in_s3:  # S3 uploads are atomic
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
                raise StoreError(f"{self} returned different data than was written", hint="Check its disks.")

    def delete(self, name: str) -> None:
        """Delete an object if it exists."""
        with self._translate_errors(), suppress(FileNotFoundError):
            self.fs.rm_file(self._path(name))

    def _rename(self, name: str, to: str) -> None:
        try:
            self.fs.mv(self._path(name), self._path(to))
        except FileNotFoundError:
            raise
        except OSError:
            # Some SFTP servers cannot rename over an existing file.
            if "sftp" not in self.fs.protocol:
                raise
            self.delete(to)
            self.fs.ftp.rename(self._path(name), self._path(to))

    def _path(self, name: str) -> str:
        return f"{self.root}/{name}"

    def _make_directory(self) -> None:
        """Create the directory with mode 0700. Its parent must exist; a missing one may be an unmounted disk."""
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
            hint = "Free up space, or delete old backups: cpkit backup prune" if full else ""
            reason = getattr(error, "strerror", "") or error or type(error).__name__
            raise StoreError(f"{self}: {reason}", hint=hint) from error


def same_place(location: str) -> str:
    """Normalize a location, so that different spellings of the same one compare equal."""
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
        raise UsageError(f"the backup location {error}" if "must" in str(error) else str(error)) from None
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
    """An SFTP file with pipelined writes.

    paramiko reads the responses only during a synchronous write, so the last write is synchronous. Otherwise a full
    disk would go unnoticed.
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
    """Connect in the same way as to nodes: with the user's keys and jump hosts, and only to known host keys."""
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
            with suppress(OSError):  # some servers do not support file modes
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
    """Connect with the standard AWS credential chain."""
    try:
        from aiobotocore.session import AioSession
        from botocore.exceptions import BotoCoreError
        from s3fs import S3FileSystem
    except ImportError as error:
        raise UsageError(
            "S3 backup locations require the s3fs package", hint="In cpkit's checkout: pip install '.[s3]'"
        ) from error

    parts = urlsplit(location)
    options = dict(parse_qsl(parts.query))
    unknown = sorted(set(options) - set(S3_OPTIONS))
    if unknown:
        raise UsageError(f"unknown S3 option {unknown[0]!r}", hint=f"Choose from: {', '.join(S3_OPTIONS)}.")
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
            # Not every server supports the newer checksums. Object Lock requires a checksum, and accepts Content-MD5.
            "request_checksum_calculation": "when_required",
            "response_checksum_validation": "when_required",
        },
        fixed_upload_size=True,  # Cloudflare R2 requires parts of equal size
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
