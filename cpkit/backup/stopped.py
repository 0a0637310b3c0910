"""Read the data of a stopped etcd member. A member that restarts without quorum also serves no clients."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from cpkit import ansible
from cpkit.backup.archive import Source
from cpkit.binaries.cache import ETCD, Target, host_arch
from cpkit.binaries.fetch import fetch
from cpkit.errors import Refused
from cpkit.etcd.client import MemberClient
from cpkit.health.quorum import is_starting
from cpkit.inventory.cluster import Cluster
from cpkit.layout.paths import PKI, STATE
from cpkit.snapshot import etcd
from cpkit.snapshot.model import Snapshot, Unit
from cpkit.snapshot.restore import read_node_restore_facts
from cpkit.ssh import Connection, connect

UNIT = "cpkit-read-etcd"  # started by the etcd_copy role
CLIENTS, PEERS = 12379, 12380  # separate ports, so that no API server connects to the copy
CALL_TIMEOUT = 30.0
SPARE_DISK = 512 << 20  # bytes that must stay free


def stopped_members(snapshot: Snapshot, only: str = "") -> dict[str, Unit]:
    """List the members that have data, by node. The result is empty if any member is serving or responding."""
    if snapshot.layout.read_only:
        return {}  # cpkit never writes to these hosts, so it cannot make a copy
    known = {name: facts for name, facts in snapshot.control_plane.items() if facts.host and "etcd" in facts.host.units}
    responding = any(not status.error for status in snapshot.etcd.statuses.values())
    running = [name for name, facts in known.items() if facts.host and facts.host.units["etcd"].running]
    if responding or not all(is_starting(snapshot, name) for name in running):
        return {}
    units = {name: facts.host.units["etcd"] for name, facts in known.items() if facts.host and facts.host.etcd_data}
    return {name: unit for name, unit in units.items() if only in ("", name)}


def choose_stopped(cluster: Cluster, stopped: Mapping[str, Unit], log: Path) -> Source:
    """Choose the member with the most recent data, which includes everything that the others have committed."""
    progress = {}
    for node in (node for node in cluster.control_plane if node.name in stopped):
        with connect(node) as connection, open_copy(connection, cluster, stopped[node.name], log) as client:
            status = client.status()
        progress[node.name] = (status.revision, status.applied, status.id)
    name = max(progress, key=lambda name: progress[name])
    return Source(name, progress[name][-1], False, False, "no member is serving, and this one has the most recent data")


@contextmanager
def open_copy(connection: Connection, cluster: Cluster, member: Unit, log: Path) -> Iterator[MemberClient]:
    """Start a temporary etcd on a copy of a node's data, and yield a client for it."""
    facts = read_node_restore_facts(connection, cluster)
    storage = facts.storage
    if storage.problem:  # a guess could back up stale data
        hint = "Give etcd a --data-dir on a hostPath volume, or copy member/snap/db from its data directory manually."
        raise Refused(f"cannot find etcd's data: {storage.problem}", node=connection.node.name, hint=hint)
    needed, free = facts.data_size + SPARE_DISK, facts.snapshot_disk.free
    if free < needed:
        message = f"no etcd member is serving, and copying the data needs {needed >> 20} MiB ({free >> 20} MiB free)"
        raise Refused(message, node=connection.node.name, hint=f"Free up space on the file system of {STATE}.")
    play = ansible.play_on(
        cluster,
        "etcd_copy.yml",
        limit=connection.node.name,
        etcd_copy_data_dir=storage.data_dir,
        etcd_copy_wal_dir=storage.wal_dir,
        etcd_copy_pid=member.pid,
        etcd_copy_binary=_etcd_binary(cluster) if cluster.layout.etcd_static_pod else "",
        etcd_copy_args=serve_alone(),
    )
    stop = partial(connection.run, ["systemctl", "stop", UNIT], sudo=True, timeout=CALL_TIMEOUT)
    stop()  # a killed run may have left its copy running
    try:
        outcome = ansible.run(play, log=log, on_event=lambda _: None)
        if outcome.failures:
            error = ansible.failure(outcome)
            error.hint = (
                f"If etcd is serving again, repeat the command. Otherwise, run on the node: journalctl -u {UNIT}"
            )
            raise error
        credentials = etcd.credentials(connection, timeout=CALL_TIMEOUT)
        with etcd.member_client(connection, credentials, timeout=CALL_TIMEOUT, port=CLIENTS) as client:
            yield client
    finally:
        stop()


def _etcd_binary(cluster: Cluster) -> str:
    artifact = fetch(Target(ETCD, cluster.spec.etcd, host_arch()), source=cluster.spec.artifacts_source)
    return next(str(binary.path) for binary in artifact.binaries if binary.name == "etcd")


def serve_alone(pki: str = f"{PKI}/etcd", clients: int = CLIENTS, peers: int = PEERS) -> list[str]:
    """Return the flags for an etcd that serves a member's data as a single-member cluster, on loopback."""
    flags = {
        "force-new-cluster": "true",
        "listen-client-urls": f"https://127.0.0.1:{clients}",
        "advertise-client-urls": f"https://127.0.0.1:{clients}",
        "listen-peer-urls": f"https://127.0.0.1:{peers}",
        "cert-file": f"{pki}/server.crt",
        "key-file": f"{pki}/server.key",
        "client-cert-auth": "true",
        "trusted-ca-file": f"{pki}/ca.crt",
        "peer-cert-file": f"{pki}/peer.crt",
        "peer-key-file": f"{pki}/peer.key",
        "peer-client-cert-auth": "true",
        "peer-trusted-ca-file": f"{pki}/ca.crt",
    }
    return [f"--{name}={value}" for name, value in flags.items()]
