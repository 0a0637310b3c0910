"""Take a backup."""

import time
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field, replace
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from cpkit import __version__
from cpkit.backup import kubeadm
from cpkit.backup.archive import BackupError, DamagedBackup, Hash, Manifest, Name, Object, Source, Verification, now
from cpkit.backup.catalog import delete_backup, write_manifest
from cpkit.backup.files import (
    NODE_FILES,
    SNAPSHOT_DIGEST,
    archive_name,
    inventory_files,
    pack,
    require_consistent_files,
    without_secrets,
)
from cpkit.backup.keys import ChunkReader, EncryptWith, Passphrase, Recipients, encrypt, encryption_keys, label
from cpkit.backup.passphrase import Readable
from cpkit.backup.signature import public_half
from cpkit.backup.source import choose_member, count_resources, refuse_minority
from cpkit.backup.stopped import choose_stopped, open_copy, stopped_members
from cpkit.backup.store import Store, open_store
from cpkit.backup.verify import Advance, Digest
from cpkit.errors import CpkitError
from cpkit.etcd.client import EtcdError, MemberClient
from cpkit.inventory.cluster import Cluster, ExternalMember, Node
from cpkit.inventory.edit import write_signer
from cpkit.kube import read_from_any
from cpkit.pki.authorities import BACKUP_KEY
from cpkit.runs.cluster_lock import refuse_other_cluster
from cpkit.runs.run import Listener, Meter, Step, explain_interrupt, open_run, step_reporter, user_and_host
from cpkit.snapshot import etcd
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot
from cpkit.ssh import Connection, connect, fan_out, read_files

if TYPE_CHECKING:
    from cpkit.backup.keys import Public

CALL_TIMEOUT = 30.0  # seconds for one call that counts or hashes a large database
ADD_SIGNER = "add this cluster's key to backup_signers in the inventory, or `latest` will select an older backup: {}"
NO_SIGNER = "add backup_signers: [{}] to the inventory, or `latest` will select the newest backup, signed or not"
SNAPSHOT_TIMEOUT = 6 * 3600.0  # seconds; a stalled snapshot fails much sooner


@dataclass(frozen=True)
class BackupOptions:
    location: str
    encrypt_with: EncryptWith = field(repr=False)
    node: str = ""
    keys_in_clear: bool = False


@dataclass(frozen=True)
class BackupResult:
    manifest: Manifest
    seconds: float
    rate: float  # bytes per second, from the member to the backup location
    directory: Path


def take_backup(cluster: Cluster, options: BackupOptions, listener: Listener) -> BackupResult:
    """Take a backup. It is listed only after it has been read back from its location."""
    with open_run(cluster.name, "backup") as run, explain_interrupt(run):
        step = step_reporter(run, listener)
        with step("Open the backup location"), open_store(options.location) as store:
            store.require_writable_place()
        with step("Choose an etcd member"):
            facts = collect(cluster)
            stopped = stopped_members(facts, options.node)
            source = choose_stopped(cluster, stopped, run.log) if stopped else choose_member(facts, only=options.node)
            listener.say(f"from {source.node}: {source.reason}")
        member = cluster.members[source.node]
        # Use the member's own node, or any reachable node for an external member.
        node = min(cluster.control_plane, key=lambda node: (node != member, not facts.nodes[node.name].host))
        with open_store(options.location) as store, connect(node) as connection:
            refuse_other_cluster(connection, cluster.name)
            with step("Read keys and configuration"):
                node_files = _read_settings(connection, facts)
                require_consistent_files(node_files, facts, node.name)
                files = {archive_name(path): data for path, data in node_files.items()}
                files |= dict(inventory_files(cluster.inventory))
                signing_key = read_signing_key(connection)
                if signing_key:
                    files[archive_name(BACKUP_KEY)] = signing_key.encode()
                    signers, own = cluster.spec.backup_signers, public_half(signing_key)
                    if signers and own not in signers:
                        listener.say(ADD_SIGNER.format(own))
                elif cluster.layout.managed:
                    listener.say("not signed: the cluster has no signing key yet; cpkit reconfigure creates one")
                secret: tuple[str, ...] = ()
                if options.encrypt_with is None and not options.keys_in_clear:
                    files, secret = without_secrets(files)
                    listener.say(f"omitted because the backup is not encrypted: {', '.join(secret)}")
            with (
                open_copy(connection, cluster, stopped[node.name], run.log)
                if stopped
                else etcd.open_member(member, timeout=CALL_TIMEOUT)
            ) as client:
                before = client.status()
                with closing(client.snapshot(timeout=SNAPSHOT_TIMEOUT)) as snapshot:
                    newer = client.status().revision - before.revision
                    with step("Count and hash the keys"):
                        manifest = _describe(cluster, facts, node, source, client, before.revision)
                    manifest = replace(manifest, newer=newer, without=(*manifest.without, *secret))
                    backup = NewBackup(manifest, snapshot, snapshot.size, files, options.encrypt_with, signing_key)
                    manifest, rate = store_backup(store, backup, listener, step)
        run.report(backup=asdict(manifest), bytes_per_second=round(rate))
        return BackupResult(manifest, time.time() - run.started, rate, run.directory)


def _read_settings(connection: Connection, facts: Snapshot) -> dict[str, bytes]:
    """Read the files that a restore needs from a node, by path."""
    if not facts.layout.managed:
        return kubeadm.read_settings(connection, timeout=CALL_TIMEOUT)
    certificates = facts.nodes[connection.node.name].certificates
    external = {certificate.path.replace(".crt", ".key") for certificate in certificates if certificate.key == "absent"}
    wanted = [path for path in NODE_FILES if path not in external]
    return read_files(connection, wanted, timeout=CALL_TIMEOUT)


def trust_own_backups(cluster: Cluster, listener: Listener) -> None:
    """Add this cluster's signing key to the inventory. If it already lists other keys, print a hint instead."""
    with suppress(CpkitError, OSError, ValueError):
        key, signers = public_half(read_from_any(cluster, BACKUP_KEY)), cluster.spec.backup_signers
        if not signers and (path := write_signer(cluster.inventory, key)):
            listener.say(f"backup_signers: [{key}] was added to {path}")
        elif key not in signers:
            listener.say((ADD_SIGNER if signers else NO_SIGNER).format(key))


def read_signing_key(connection: Connection) -> str:
    """Return the key that signs a cluster's backups, or "" if it has none yet."""
    result = connection.run(["cat", "--", BACKUP_KEY], sudo=True, timeout=CALL_TIMEOUT)
    if result.rc or not result.stdout:
        return ""
    try:
        public_half(key := result.stdout.decode())
    except ValueError as error:
        raise CpkitError(
            f"the backup signing key {BACKUP_KEY} is damaged",
            node=connection.node.name,
            hint="To replace it with the other nodes' key, or with a new one: cpkit reconfigure",
        ) from error
    return key


def _describe(
    cluster: Cluster, facts: Snapshot, node: Node, source: Source, client: MemberClient, revision: int
) -> Manifest:
    """Describe the member's data at a revision. The details of the stored objects are added later."""
    status, created = client.status(), now()
    reachable = [member for name, member in cluster.members.items() if not facts.etcd.statuses[name].error]
    hashes = _hash_members(reachable, revision)
    refuse_minority(source.node, hashes)
    resources: dict[str, int] | None = None
    without: tuple[str, ...] = ()
    try:
        resources = count_resources(client, revision)
    except EtcdError as error:
        without = (f"the number of keys ({error.message})",)
    host = facts.nodes[node.name].host
    running = host.components.get("kube-apiserver") if host else None
    return Manifest(
        name=str(Name(cluster.name, created, revision)),
        cluster=cluster.name,
        cluster_id=status.cluster,
        created=created,
        cpkit=__version__,
        kubernetes=(running.running if running else "") or facts.plan.kubernetes,
        etcd=status.version,
        storage_version=status.storage_version,
        revision=revision,
        source=source,
        hashes=hashes,
        resources=resources,
        without=without,
        nodes={node.name: node.address for node in cluster.control_plane},
        endpoint=str(cluster.endpoint),
    )


def _hash_members(nodes: Sequence[Node | ExternalMember], revision: int) -> tuple[Hash, ...]:
    def ask(node: Node | ExternalMember) -> Hash:
        with etcd.open_member(node, timeout=CALL_TIMEOUT) as client:
            answer = client.hash_kv(revision)
        return Hash(node.name, answer.hash, answer.revision, answer.compact_revision)

    answers = fan_out(nodes, ask, deadline=CALL_TIMEOUT + 5)
    return tuple(answer for answer in answers.values() if isinstance(answer, Hash))


@dataclass(frozen=True)
class NewBackup:
    """A backup that is about to be stored."""

    manifest: Manifest
    snapshot: Iterable[bytes]  # verifies etcd's SHA-256 at the end
    size: int  # snapshot size in bytes
    files: dict[str, bytes] = field(repr=False)
    encrypt_with: EncryptWith = field(repr=False)
    signing_key: str = field(default="", repr=False)


def store_backup(store: Store, backup: NewBackup, listener: Listener, step: Step) -> tuple[Manifest, float]:
    """Encrypt and store a backup, read it back, and publish it. On any failure, delete what was written."""
    keys, identity = encryption_keys(backup.encrypt_with) if backup.encrypt_with else ([], "")
    kind: Literal["recipients", "passphrase", "none"] = "none"
    if backup.encrypt_with:
        kind = "passphrase" if isinstance(backup.encrypt_with, Passphrase) else "recipients"
    manifest = replace(
        backup.manifest,
        encryption=kind,
        recipients=tuple(map(label, backup.encrypt_with.keys)) if isinstance(backup.encrypt_with, Recipients) else (),
        identity=identity,
    )
    snapshot_name, files_name = manifest.objects
    if store.exists(snapshot_name):
        raise BackupError(f"{manifest.name} already exists in {store}")
    try:
        with step(f"Stream the snapshot to {store}"):
            began, meter = time.monotonic(), Meter(listener, backup.size)
            snapshot = _write(store, snapshot_name, ChunkReader(backup.snapshot), keys, meter.advance)
            rate = snapshot.size / (time.monotonic() - began)
            named = {SNAPSHOT_DIGEST: snapshot.sha256.encode(), **backup.files}
            files = _write(store, files_name, BytesIO(pack(named)), keys)
        manifest = replace(manifest, snapshot=snapshot, files=files)
        with step("Read the backup back"):
            for name, written in manifest.objects.items():
                _read_back(store, name, written, Meter(listener, written.size).advance)
            manifest = replace(manifest, verified=Verification(now(), user_and_host()))
            manifest = write_manifest(store, manifest, backup.signing_key)
    except BaseException:
        with suppress(CpkitError):
            delete_backup(store, manifest)
        raise
    return manifest, rate


def _write(
    store: Store, name: str, source: Readable, keys: "Sequence[Public]", advance: Advance = lambda _: None
) -> Object:
    with store.create(name) as file:
        target = Digest(file, advance)
        encrypt(source, target, keys)
    return target.result()


def _read_back(store: Store, name: str, written: Object, advance: Advance) -> None:
    with store.open(name) as file:
        source = Digest(file, advance)
        while source.read(1 << 20):
            pass
    if source.result() != written:
        raise DamagedBackup(f"{store} returned different data than was written", hint="Check its disks.")
