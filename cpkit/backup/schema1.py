"""Read backups of schema 1, which cpkit wrote before it stored the snapshot apart from the keys and settings.

Such a backup is one archive, NAME.cpkit (NAME.tar if it is not encrypted), with the small files first, then the
snapshot, and manifest.json last. NAME.json describes it from outside, and has other fields than a manifest of today.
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
ALL = "(all)"  # stands for every resource, until the archive is read


@dataclass(frozen=True)
class _Proof:
    at: Time
    by: Text
    receipt: DrillResult | None = None


@dataclass(frozen=True)
class _Sidecar:
    """What NAME.json says."""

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
    """What manifest.json says beside the same."""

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
    """Read the manifest of a backup of any schema; of schema 1, what only the archive tells comes with reading that."""
    try:
        earlier = json.loads(data)["schema"] == 1
    except (ValueError, LookupError, TypeError, RecursionError):
        earlier = False
    if not earlier:
        return archive.manifest_from_json(data, name)
    found = read_json(_Sidecar, data, name)
    if found.name != name:
        raise DamagedBackup(f"{name}{archive.MANIFEST} belongs to another backup, {found.name}")
    checks = [Verification(each.at, each.by, each.receipt) for each in found.verified]
    return Manifest(
        name=found.name,
        cluster=found.cluster,
        cluster_id=found.cluster_id,
        created=found.created,
        cpkit="",
        kubernetes=found.kubernetes,
        etcd=found.etcd,
        storage_version=found.storage_version,
        revision=found.revision,
        source=Source(found.node, "", leader=False, quorum=found.quorum, reason=""),
        hashes=(),
        resources=None if found.keys is None else {ALL: found.keys},
        snapshot=Object(found.size, found.sha256),
        encryption=found.encryption,
        recipients=found.recipients,
        nodes=found.nodes,
        verified=max(checks, key=lambda each: each.at, default=None),
        proven=next((each for each in checks if each.drill), None),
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
    held = {each: Object(len(data), hashlib.sha256(data).hexdigest()) for each, data in files.items()}
    if held | {SNAPSHOT: snapshot} != {each.name: Object(each.size, each.sha256) for each in inside.parts}:
        raise DamagedBackup(f"{name} does not hold the files that its {MANIFEST} names")
    if str(archive.Name(inside.cluster, inside.created, inside.revision)) != manifest.name:
        raise DamagedBackup(f"{name} holds another backup")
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
    """Take a tar apart while it is written: the snapshot is passed on, and the other files stay a tar."""

    LARGEST = 256 << 20  # bytes of the other files

    def __init__(self, snapshot: Writable) -> None:
        self.others = BytesIO()
        self._snapshot, self._in_snapshot = snapshot, False
        self._size, self._left = 0, 0  # of the file that arrives now; what is left of it, in whole blocks
        self._rest = b""  # of a block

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
            raise DamagedBackup(f"the archive has more than {self.LARGEST >> 20} MiB beside the snapshot")
        self.others.write(data)


def streams(names: Collection[str]) -> dict[str, list[str]]:
    """Find what `cpkit backup stream` has left in a store, by the backups that it followed."""
    found: dict[str, list[str]] = {}
    for name in sorted(names):
        base, _, ending = name.partition(".")
        if re.fullmatch(r"(\d{8}-r\d+-\d+\.seg)|stream|streamkey", ending) and base + archive.MANIFEST in names:
            found.setdefault(base, []).append(name)
    return found


def format_streams(names: Collection[str]) -> list[str]:
    """Say what to do with streams: they had gaps after a key was rotated, so they are not read."""
    return [
        f"{base} is whole, but the {len(found)} objects of a stream after it ({found[0]}, …) are not read. "
        f"Take a new backup. They are deleted with this one: cpkit backup delete {base}"
        for base, found in streams(names).items()
    ]
