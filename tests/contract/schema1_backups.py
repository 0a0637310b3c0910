"""Take backups of a real etcd member in schema 1, the format of earlier versions."""

import base64
import hashlib
import hmac
import json
import tarfile
from collections.abc import Callable, Mapping
from datetime import datetime
from io import BytesIO
from pathlib import Path
from random import Random
from typing import Any

import pyrage
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from cpkit.backup.archive import Name
from cpkit.backup.keys import EncryptWith, Passphrase, Recipients
from cpkit.backup.source import count_resources
from cpkit.etcd.client import MemberClient
from cpkit.versions import version_table
from tests.contract.backups import CREATED, PARTS

Json = dict[str, Any]


def take_schema1_backup(
    client: MemberClient,
    folder: Path,
    key: EncryptWith,
    *,
    cluster: str = "prod",
    created: datetime = CREATED,
    files: Mapping[str, bytes] = PARTS,
    change: Callable[[Json], Json] = lambda manifest: manifest,
) -> str:
    """Write the two objects of a backup into a directory, and return its name."""
    status = client.status()
    hashed = client.hash_kv(status.revision)
    contents = {**files, "snapshot.db": b"".join(client.snapshot(timeout=60))}
    parts = [{"name": name, "size": len(data), "sha256": digest(data)} for name, data in contents.items()]
    known: Json = {
        "cluster": cluster,
        "cluster_id": status.cluster,
        "created": created.isoformat(),
        "kubernetes": str(version_table().meant()),
        "etcd": status.version,
        "storage_version": status.storage_version,
        "revision": status.revision,
        "nodes": {"cp1": "10.0.0.1"},
        "schema": 1,
    }
    resources = count_resources(client, status.revision, uncounted=b"/cpkit/")
    manifest = change(
        known
        | {
            "cpkit": "0.1.0",
            "compacted": max(hashed.compact_revision, 0),
            "key_revisions": status.revision,
            "consistent_index": status.applied,
            "term": 2,
            "source": {"node": "cp1", "member_id": status.id, "leader": True, "quorum": True, "reason": "the only one"},
            "hashes": [
                {"node": "cp1", "hash": hashed.hash, "revision": hashed.revision, "compacted": hashed.compact_revision}
            ],
            "resources": resources,
            "parts": parts,
            "without": [],
            "endpoint": "10.0.0.100:6443",
        }
    )
    inside = json.dumps(manifest, indent=2).encode()
    stored = encrypt(archive({**contents, "manifest.json": inside}), key)
    name = str(Name(cluster, created, status.revision))
    path = folder / f"{name}.{'tar' if key is None else 'cpkit'}"
    kind = "none" if key is None else "passphrase" if isinstance(key, Passphrase) else "recipients"
    proof = {"at": created.isoformat(), "proof": "stored", "by": "a test", "receipt": None}
    sidecar = known | {
        "name": name,
        "object": path.name,
        "size": len(stored),
        "sha256": digest(stored),
        "manifest": digest(inside),
        "encryption": kind,
        "keys": sum(resources.values()),
        "quorum": True,
        "node": "cp1",
        "recipients": list(key.keys) if isinstance(key, Recipients) else [],
        "verified": [proof],
    }
    folder.mkdir(exist_ok=True)
    path.write_bytes(stored)
    (folder / f"{name}.json").write_text(json.dumps(sidecar, indent=2))
    return name


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def archive(files: Mapping[str, bytes]) -> bytes:
    buffer = BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(data), 0o600
            tar.addfile(member, BytesIO(data))
    return buffer.getvalue()


def encrypt(data: bytes, key: EncryptWith) -> bytes:
    if key is None:
        return data
    if isinstance(key, Recipients):
        return pyrage.encrypt(data, [pyrage.x25519.Recipient.from_str(recipient) for recipient in key.keys])
    return encrypt_with_passphrase(data, key.text.encode())


def encrypt_with_passphrase(data: bytes, passphrase: bytes, work: int = 18) -> bytes:
    """Encrypt as `age --passphrase` does; pyrage would choose the work factor by the machine's speed."""
    file_key, salt, nonce = (Random(seed).randbytes(16) for seed in range(3))

    def text(data: bytes) -> bytes:
        return base64.b64encode(data).rstrip(b"=")

    def derive(purpose: bytes, salt: bytes | None = None) -> bytes:
        return HKDF(SHA256(), 32, salt, purpose).derive(file_key)

    wrapping = Scrypt(salt=b"age-encryption.org/v1/scrypt" + salt, length=32, n=1 << work, r=8, p=1).derive(passphrase)
    wrapped = ChaCha20Poly1305(wrapping).encrypt(bytes(12), file_key, None)
    header = b"age-encryption.org/v1\n-> scrypt %s %d\n%s\n---" % (text(salt), work, text(wrapped))
    header += b" %s\n" % text(hmac.digest(derive(b"header"), header, "sha256"))
    cipher, size = ChaCha20Poly1305(derive(b"payload", nonce)), 1 << 16
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    payload = [
        cipher.encrypt(number.to_bytes(11, "big") + bytes([number == len(chunks) - 1]), chunk, None)
        for number, chunk in enumerate(chunks)
    ]
    return header + nonce + b"".join(payload)
