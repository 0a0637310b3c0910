"""Read schema 1 backups, from before cpkit stored the snapshot separately from the keys and configuration.

Such a backup is one archive, NAME.cpkit (NAME.tar if unencrypted). It contains the small files, then the snapshot, and
then manifest.json. NAME.json describes the archive, with different fields than the current manifest.
"""

import hashlib
import json
import re
import unicodedata
from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import datetime
from io import BytesIO
from tarfile import BLOCKSIZE, TarError, TarInfo
from typing import Literal

from cpkit.backup import archive
from cpkit.backup.archive import (
    Address,
    DamagedBackup,
    DrillResult,
    EndpointText,
    Hash,
    Manifest,
    Object,
    Source,
    Text,
    Time,
    Verification,
    read_json,
)
from cpkit.backup.keys import DecryptWith, Passphrase, decrypt, decryption_keys
from cpkit.backup.passphrase import Readable, Writable, decrypt_with_passphrase
from cpkit.inventory.spec import Name as ClusterName
from cpkit.inventory.validators import NodeName

SNAPSHOT, MANIFEST = "snapshot.db", "manifest.json"
ALL = "(all)"  # placeholder for the per-resource counts until the archive is read


@dataclass(frozen=True)
class _Proof:
    at: Time
    by: Text
    receipt: DrillResult | None = None


@dataclass(frozen=True)
class _Sidecar:
    """The contents of NAME.json."""

    name: str
    size: int
    sha256: str
    encryption: Literal["recipients", "passphrase", "none"]
    cluster: ClusterName
    cluster_id: Text
    created: Time
    kubernetes: Text
    etcd: Text
    storage_version: Text
    revision: int
    keys: int | None
    quorum: bool
    node: NodeName
    recipients: tuple[Text, ...]
    nodes: dict[NodeName, Address]
    verified: tuple[_Proof, ...]


@dataclass(frozen=True)
class _Part:
    name: str
    size: int
    sha256: str


@dataclass(frozen=True)
class _Inside:
    """The contents of manifest.json inside the archive."""

    cluster: ClusterName
    created: datetime
    revision: int
    cpkit: Text
    source: Source
    hashes: tuple[Hash, ...]
    resources: dict[str, int] | None
    parts: tuple[_Part, ...]
    without: tuple[Text, ...]
    endpoint: EndpointText


def manifest_from_json(data: bytes, name: str) -> Manifest:
    """Parse a manifest of any schema. For schema 1, some fields stay empty until the archive is read."""
    try:
        is_schema1 = json.loads(data)["schema"] == 1
    except (ValueError, LookupError, TypeError, RecursionError):
        is_schema1 = False
    if not is_schema1:
        return archive.manifest_from_json(data, name)
    sidecar = read_json(_Sidecar, data, name)
    if sidecar.name != name:
        raise DamagedBackup(f"{name}{archive.MANIFEST} belongs to another backup, {sidecar.name}")
    checks = [Verification(proof.at, proof.by, proof.receipt) for proof in sidecar.verified]
    return Manifest(
        name=sidecar.name,
        cluster=sidecar.cluster,
        cluster_id=sidecar.cluster_id,
        created=sidecar.created,
        cpkit="",
        kubernetes=sidecar.kubernetes,
        etcd=sidecar.etcd,
        storage_version=sidecar.storage_version,
        revision=sidecar.revision,
        source=Source(sidecar.node, "", leader=False, quorum=sidecar.quorum, reason=""),
        hashes=(),
        resources=None if sidecar.keys is None else {ALL: sidecar.keys},
        snapshot=Object(sidecar.size, sidecar.sha256),
        encryption=sidecar.encryption,
        recipients=sidecar.recipients,
        nodes=sidecar.nodes,
        verified=max(checks, key=lambda check: check.at, default=None),
        proven=next((check for check in checks if check.drill), None),
        schema=1,
    )


def decrypt_archive(source: Readable, manifest: Manifest, key: DecryptWith, snapshot: Writable) -> bytes:
    """Write the archive's etcd snapshot to `snapshot`, and return a tar archive of its other files."""
    [name], parts = manifest.objects, _Archive(snapshot)
    if manifest.encryption == "passphrase" and isinstance(key, Passphrase):
        decrypt_with_passphrase(source, parts, unicodedata.normalize("NFKC", key.text), name)
    else:
        decrypt(source, parts, decryption_keys(manifest, key), name)
    return parts.others.getvalue()


def check_contents(manifest: Manifest, files: dict[str, bytes], snapshot: Object) -> tuple[Manifest, dict[str, bytes]]:
    """Check the contents against the archive's manifest.json. Return the completed manifest and the other files."""
    [name], files = manifest.objects, dict(files)
    inside = read_json(_Inside, files.pop(MANIFEST, b""), name)
    actual = {path: Object(len(data), hashlib.sha256(data).hexdigest()) for path, data in files.items()}
    if actual | {SNAPSHOT: snapshot} != {part.name: Object(part.size, part.sha256) for part in inside.parts}:
        raise DamagedBackup(f"{name} does not contain the files listed in its {MANIFEST}")
    if str(archive.Name(inside.cluster, inside.created, inside.revision)) != manifest.name:
        raise DamagedBackup(f"{name} contains a different backup")
    full = replace(
        manifest,
        cpkit=inside.cpkit,
        source=inside.source,
        hashes=inside.hashes,
        resources=inside.resources,
        without=inside.without,
        endpoint=inside.endpoint,
    )
    return full, files


class _Archive:
    """Splits a tar stream as it is written: the snapshot is forwarded, and the other files are kept as a tar."""

    LARGEST = 256 << 20  # bytes of the other files

    def __init__(self, snapshot: Writable) -> None:
        self.others = BytesIO()
        self._snapshot, self._in_snapshot = snapshot, False
        self._size, self._left = 0, 0  # bytes left of the current file, without and with padding
        self._rest = b""  # an incomplete block

    def write(self, data: bytes, /) -> None:
        data = self._rest + data
        at, end = 0, len(data) - len(data) % BLOCKSIZE
        self._rest = data[end:]
        while at < end:
            if not self._left:
                self._begin(data[at : at + BLOCKSIZE])
                at += BLOCKSIZE
                continue
            part = data[at : min(at + self._left, end)]
            at, self._left = at + len(part), self._left - len(part)
            if self._in_snapshot:
                self._snapshot.write(part[: self._size])
                self._size -= len(part)
            else:
                self._keep(part)

    def _begin(self, header: bytes) -> None:
        try:
            member = TarInfo.frombuf(header, "utf-8", "surrogateescape") if header.strip(b"\0") else TarInfo()
        except TarError as error:
            raise DamagedBackup(f"the archive is damaged: {error}") from None
        self._in_snapshot = member.name == SNAPSHOT
        self._size, self._left = member.size, member.size + -member.size % BLOCKSIZE
        if not self._in_snapshot:
            self._keep(header)

    def _keep(self, data: bytes) -> None:
        if self.others.tell() > self.LARGEST:
            raise DamagedBackup(f"the archive has more than {self.LARGEST >> 20} MiB besides the snapshot")
        self.others.write(data)


def streams(names: Collection[str]) -> dict[str, list[str]]:
    """Find the objects left by the removed `cpkit backup stream`, grouped by the backup that they follow."""
    objects: dict[str, list[str]] = {}
    for name in sorted(names):
        base, _, ending = name.partition(".")
        if re.fullmatch(r"(\d{8}-r\d+-\d+\.seg)|stream|streamkey", ending) and base + archive.MANIFEST in names:
            objects.setdefault(base, []).append(name)
    return objects


def format_streams(names: Collection[str]) -> list[str]:
    """Explain what to do with streams. They had gaps after a key rotation, so cpkit does not read them."""
    return [
        f"{base} is complete, but the {len(objects)} stream objects that follow it ({objects[0]}, …) are ignored. "
        f"Take a new backup. To delete the old backup and its stream: cpkit backup delete {base}"
        for base, objects in streams(names).items()
    ]
