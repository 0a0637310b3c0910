"""Read the data of an etcd member that does not serve: after a restart without a majority, it answers nobody."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from cpkit.backup.archive import Source
from cpkit.binaries.cache import ETCD, Target, host_arch
from cpkit.binaries.fetch import fetch
from cpkit.errors import CpkitError, Refused
from cpkit.etcd.client import MemberClient
from cpkit.health.quorum import is_starting
from cpkit.inventory.cluster import Cluster
from cpkit.snapshot import etcd
from cpkit.snapshot.model import Snapshot, Unit
from cpkit.snapshot.restore import read_node_restore_facts
from cpkit.ssh import Connection, connect
from cpkit.systemd import quote

UNIT, COPY = "cpkit-read-etcd", "/var/lib/cpkit/read-etcd"
OWN_PROGRAM, SENT_PROGRAM = "/opt/cpkit/etcd/current/etcd", f"{COPY}.program"
CLIENTS, PEERS = 12379, 12380  # ports of its own, so no API server takes it for its etcd
CALL_TIMEOUT = 30.0
SEND_TIMEOUT = 300.0
SPARE_DISK = 512 << 20  # bytes that stay free
COPY_TIMEOUT = 6 * 3600.0  # seconds, also for what is done with the copy


def stopped_members(snapshot: Snapshot, only: str = "") -> dict[str, Unit]:
    """The members that have data, by node; none while any member serves, or answers."""
    if snapshot.layout.read_only:
        return {}  # nothing is ever written to its machines, so no copy either
    known = {name: facts for name, facts in snapshot.control_plane.items() if facts.host and "etcd" in facts.host.units}
    answering = any(not status.error for status in snapshot.etcd.statuses.values())
    running = [name for name, facts in known.items() if facts.host and facts.host.units["etcd"].running]
    if answering or not all(is_starting(snapshot, name) for name in running):
        return {}
    units = {name: facts.host.units["etcd"] for name, facts in known.items() if facts.host and facts.host.etcd_data}
    return {name: unit for name, unit in units.items() if only in ("", name)}


def choose_stopped(cluster: Cluster, stopped: Mapping[str, Unit]) -> Source:
    """Choose the member whose data goes furthest: what is committed anywhere is a beginning of what it has."""
    reached = {}
    for node in (node for node in cluster.control_plane if node.name in stopped):
        with connect(node) as connection, open_copy(connection, cluster, stopped[node.name]) as client:
            status = client.status()
        reached[node.name] = (status.revision, status.applied, status.id)
    name = max(reached, key=lambda name: reached[name])
    return Source(name, reached[name][-1], False, False, "no member serves, and its data goes furthest")


@contextmanager
def open_copy(connection: Connection, cluster: Cluster, member: Unit) -> Iterator[MemberClient]:
    """Have an etcd serve a copy of a node's data, and return a client of it.

    The member itself rests only while it is copied. A transient unit does all this, and cleans up even if this process
    dies.
    """
    facts = read_node_restore_facts(connection, cluster)
    storage = facts.storage
    if storage.problem:  # a guess could back up stale data
        hint = "Give etcd a --data-dir on a hostPath volume, or copy member/snap/db from its data directory by hand."
        raise Refused(f"cannot find etcd's data: {storage.problem}", node=connection.node.name, hint=hint)
    copies = [f"{quote(f'{storage.data_dir}/member')} {COPY}"]
    copies += [f"{quote(f'{storage.wal_dir}/.')} {COPY}/member/wal"] if storage.wal_dir else []
    needed, free = facts.data_size + SPARE_DISK, facts.snapshot_disk.free
    if free < needed:
        text = f"none of its members serves, and a copy of the data needs {needed >> 20} MiB: {free >> 20} are free"
        raise Refused(text, node=connection.node.name, hint=f"Make room on the disk of {Path(COPY).parent}.")
    if cluster.layout.managed:
        program = OWN_PROGRAM
        rest = ["sh -c '! systemctl is-active --quiet etcd'", "systemctl stop etcd"]  # it may serve by now
        resume = ["-systemctl start --no-block etcd"] if member.state == "activating" else []
    else:
        program = SENT_PROGRAM
        rest, resume = ([f"-sh -c 'kill -{signal} {member.pid}'"] if member.pid else [] for signal in ("STOP", "CONT"))
    before = [
        *rest,
        f"rm -rf {COPY}",
        f"mkdir --mode=700 {COPY}",
        *(f"cp --archive --reflink=auto {paths}" for paths in copies),
        *resume,
    ]
    properties = {
        "TimeoutStartSec": ["infinity"],
        "RuntimeMaxSec": [f"{COPY_TIMEOUT:.0f}"],
        "ExecStartPre": before,
        "ExecStopPost": [f"rm -rf {COPY} {SENT_PROGRAM}", *resume],
    }
    options = [f"--property={name}={value}" for name, values in properties.items() for value in values]
    unit = [f"--unit={UNIT}", "--service-type=notify", "--collect", "--quiet", *options]
    connection.run(["systemctl", "stop", UNIT], sudo=True, timeout=CALL_TIMEOUT)  # that of a run that was killed
    if program == SENT_PROGRAM:
        _send_program(connection, cluster)
    done = connection.run(["systemd-run", *unit, program, *serve_alone(COPY)], sudo=True, timeout=COPY_TIMEOUT)
    if done.rc:
        hint = f"On {connection.node.name}: journalctl -u {UNIT}"
        raise CpkitError(f"its data cannot be read: {done.last_error}", node=connection.node.name, hint=hint)
    try:
        held = etcd.credentials(connection, timeout=CALL_TIMEOUT)
        with etcd.member_client(connection, held, timeout=CALL_TIMEOUT, port=CLIENTS) as client:
            yield client
    finally:
        connection.run(["systemctl", "stop", UNIT], sudo=True, timeout=CALL_TIMEOUT)


def _send_program(connection: Connection, cluster: Cluster) -> None:
    """Put etcd on a node that has it in an image alone."""
    found = fetch(Target(ETCD, cluster.spec.etcd, host_arch()), source=cluster.spec.artifacts_source)
    (program,) = (each.path for each in found.binaries if each.name == "etcd")
    install = ["install", "-D", "--mode=755", "/dev/stdin", SENT_PROGRAM]
    done = connection.run(install, stdin=program.read_bytes(), sudo=True, timeout=SEND_TIMEOUT)
    if done.rc:
        raise CpkitError(f"etcd cannot be put there: {done.last_error}", node=connection.node.name)


def serve_alone(data: str, pki: str = f"{etcd.PKI}/etcd", clients: int = CLIENTS, peers: int = PEERS) -> list[str]:
    """The flags of an etcd that serves such data without the other members, on loopback."""
    flags = {
        "data-dir": data,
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
