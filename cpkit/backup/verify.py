"""Read a backup from its location, decrypt it, and verify every byte."""

import hashlib
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from io import BytesIO
from typing import Any

from cpkit.backup import schema1
from cpkit.backup.archive import LARGEST_FILES, DamagedBackup, Manifest, Object
from cpkit.backup.files import SNAPSHOT_DIGEST, unpack
from cpkit.backup.keys import DecryptWith, decrypt, decryption_keys
from cpkit.backup.passphrase import Writable
from cpkit.backup.store import Store
from cpkit.etcd.client import SHA256_SIZE

Advance = Callable[[int], None]  # called with the number of bytes so far


@dataclass(frozen=True)
class VerifiedBackup:
    """A backup that was read completely and passed all checks."""

    manifest: Manifest
    files: dict[str, bytes] = field(repr=False)
    snapshot: Object  # decrypted

    @property
    def digests(self) -> dict[str, str]:
        return {name: hashlib.sha256(data).hexdigest() for name, data in self.files.items()}


class Digest:
    """Counts and hashes the bytes read from or written to a stream."""

    def __init__(self, stream: Any, advance: Advance = lambda _: None) -> None:
        self._stream, self._advance = stream, advance
        self._sha256 = hashlib.sha256()
        self.size = 0

    def read(self, size: int = -1, /) -> bytes:
        data: bytes = self._stream.read(size)
        self._add(data)
        return data

    def write(self, data: bytes, /) -> None:
        self._stream.write(data)
        self._add(data)

    def _add(self, data: bytes) -> None:
        self._sha256.update(data)
        self.size += len(data)
        self._advance(self.size)

    def result(self) -> Object:
        return Object(self.size, self._sha256.hexdigest())


class SnapshotCheck:
    """Verifies the SHA-256 checksum that etcd appends to a snapshot."""

    def __init__(self, copy: Writable | None = None) -> None:
        self._copy, self._size = copy, 0
        self._sha256, self._tail = hashlib.sha256(), b""

    def write(self, data: bytes, /) -> None:
        if self._copy:
            self._copy.write(data)
        self._size += len(data)
        data = self._tail + data
        self._sha256.update(data[:-SHA256_SIZE])
        self._tail = data[-SHA256_SIZE:]

    def result(self) -> Object:
        if self._tail != self._sha256.digest():
            raise DamagedBackup("the snapshot is damaged: it does not match the SHA-256 that etcd appended")
        whole = self._sha256.copy()
        whole.update(self._tail)
        return Object(self._size, whole.hexdigest())


def verify_backup(
    store: Store,
    manifest: Manifest,
    key: DecryptWith,
    *,
    advance: Advance = lambda _: None,
    copy: Writable | None = None,
) -> VerifiedBackup:
    """Read and verify a whole backup. `copy` receives the snapshot, which must not be used until this returns."""
    snapshot = SnapshotCheck(copy)
    if manifest.schema == 1:
        with _open_checked(store, manifest, next(iter(manifest.objects)), advance=advance) as source:
            archive = schema1.decrypt_archive(source, manifest, key, snapshot)
        return VerifiedBackup(*schema1.check_contents(manifest, unpack(archive), snapshot.result()), snapshot.result())
    if manifest.files.size > LARGEST_FILES:
        raise DamagedBackup(f"the file archive of {manifest.name} exceeds the limit of {LARGEST_FILES >> 20} MiB")
    keys, packed = decryption_keys(manifest, key), BytesIO()
    snapshot_name, files_name = manifest.objects
    with _open_checked(store, manifest, files_name) as source:
        decrypt(source, packed, keys, files_name)
    files = unpack(packed.getvalue())
    if files.pop(SNAPSHOT_DIGEST, manifest.snapshot.sha256.encode()) != manifest.snapshot.sha256.encode():
        raise DamagedBackup(f"{snapshot_name} does not belong to this backup's file archive")
    with _open_checked(store, manifest, snapshot_name, advance=advance) as source:
        decrypt(source, snapshot, keys, snapshot_name)
    return VerifiedBackup(manifest, files, snapshot.result())


@contextmanager
def _open_checked(
    store: Store, manifest: Manifest, name: str, *, advance: Advance = lambda _: None
) -> Iterator[Digest]:
    """Open one of a backup's objects, and afterward compare its size and SHA-256 with the manifest."""
    expected = manifest.objects[name]

    def count(size: int) -> None:
        if size > expected.size:  # the server may send an endless stream
            raise DamagedBackup(f"{name} does not match the manifest: it has more than {expected.size} bytes")
        advance(size)

    with store.open(name) as file:
        source = Digest(file, count)
        yield source
        while source.read(1 << 20):  # also count any data after the encrypted stream
            pass
    actual = source.result()
    if actual != expected:
        what = f"{actual.size} of {expected.size} bytes" if actual.size != expected.size else "its SHA-256 differs"
        raise DamagedBackup(f"{name} does not match the manifest: {what}")


def read_snapshot(store: Store, manifest: Manifest, key: DecryptWith) -> Iterator[bytes]:
    """Yield the decrypted snapshot. An error may be raised only at the end, so the reader must verify the SHA-256.

    Decryption pushes data and the caller pulls it, so a thread and a pipe connect them. Nothing is written to disk.
    """
    reader, writer = os.pipe()
    failures: list[BaseException] = []

    def run() -> None:
        try:
            with suppress(BrokenPipeError), os.fdopen(writer, "wb") as pipe:
                verify_backup(store, manifest, key, copy=pipe)
        except BaseException as error:  # raised again below
            failures.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        with os.fdopen(reader, "rb") as pipe:
            while data := pipe.read(1 << 20):
                yield data
    finally:
        thread.join()
    if failures:
        raise failures[0]
