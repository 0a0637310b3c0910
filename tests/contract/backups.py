"""Take backups of a single real etcd member."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

from cpkit import __version__
from cpkit.backup.archive import Hash, Manifest, Name, Source
from cpkit.backup.keys import EncryptWith
from cpkit.backup.source import count_resources
from cpkit.backup.store import Store
from cpkit.backup.take import NewBackup, store_backup
from cpkit.etcd.client import MemberClient
from cpkit.output.progress import TextView
from cpkit.versions import version_table

CREATED = datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)
PARTS = {"pki/ca.crt": b"a certificate\n" * 50, "pki/ca.key": b"a key\n", "inventory/hosts.yml": b"all:\n" * 1000}


def take_backup(
    client: MemberClient,
    store: Store,
    key: EncryptWith,
    *,
    cluster: str = "prod",
    age: timedelta = timedelta(),
    files: Mapping[str, bytes] = PARTS,
    change: Callable[[Manifest], Manifest] = lambda manifest: manifest,
    tamper: Callable[[Iterable[bytes]], Iterable[bytes]] = lambda chunks: chunks,
) -> Manifest:
    """Take a backup as the operation does; `change` and `tamper` may alter its manifest and stream."""
    status, created = client.status(), CREATED - age
    kv_hash = client.hash_kv(status.revision)
    snapshot = client.snapshot(timeout=60)
    manifest = Manifest(
        name=str(Name(cluster, created, status.revision)),
        cluster=cluster,
        cluster_id=status.cluster,
        created=created,
        cpkit=__version__,
        kubernetes=str(version_table().meant()),
        etcd=status.version,
        storage_version=status.storage_version,
        revision=status.revision,
        source=Source("cp1", status.id, leader=True, quorum=True, reason="the only one"),
        hashes=(Hash("cp1", kv_hash.hash, kv_hash.revision, kv_hash.compact_revision),),
        resources=count_resources(client, status.revision),
    )
    backup = NewBackup(change(manifest), tamper(snapshot), snapshot.size, dict(files), key)

    def step(_name: str, **_: object) -> nullcontext[None]:
        return nullcontext()

    return store_backup(store, backup, TextView(), step)[0]
