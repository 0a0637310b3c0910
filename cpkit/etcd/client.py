"""An etcd client in which every call has a timeout."""

import hashlib
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self

from cpkit.errors import CpkitError, Exit

if TYPE_CHECKING:
    from etcd3.client import Etcd3Client


class EtcdError(CpkitError):
    """A call to an etcd member failed."""


class EtcdUnavailable(EtcdError):
    """The member is unreachable or cannot serve requests right now. A retry may succeed."""

    code = Exit.UNKNOWN


class EtcdTimeout(EtcdError):
    """The member did not respond before the deadline, so the outcome of the call is unknown."""

    code = Exit.UNKNOWN


class EtcdRefused(EtcdError):
    """The member rejected the call."""


# gRPC's connection errors (versions 1.60 to 1.86), each with cpkit's message and hint.
CONNECTION_FAILURES = (
    (
        ("certificate_verify_failed",),
        "etcd's certificate was not accepted",
        "The certificate is not signed by the expected CA, or has expired.",
    ),
    (
        ("hostname verification", "is not in peer certificate"),
        "etcd's certificate was not accepted",
        "The certificate is not valid for the expected name, so this member may belong to a different node.",
    ),
    (
        ("unwrap failed",),
        "etcd did not accept the client certificate",
        "The member trusts a different CA, or the client certificate has expired.",
    ),
    (
        ("security handshaker", "empty address list"),
        "the etcd CA, client certificate or key is invalid",
        "One of them is not in PEM format, or the key does not match the certificate.",
    ),
    (
        ("connection refused",),
        "etcd refused the connection",
        "etcd is not running. See: systemctl status etcd",
    ),
    (  # what an SSH tunnel to a closed port looks like
        ("socket closed", "connection reset"),
        "etcd closed the connection",
        "etcd may not be running. See: systemctl status etcd",
    ),
)


@contextmanager
def translate_errors(node: str, timeout: float) -> Iterator[None]:
    """Convert gRPC errors to EtcdError."""
    import grpc

    try:
        yield
    except ValueError as error:  # gRPC raises this for a closed channel
        raise EtcdUnavailable(f"the etcd client was closed ({error})", node=node) from error
    except grpc.RpcError as error:
        raise _etcd_error(error, node, timeout) from error


def _etcd_error(error: Any, node: str, timeout: float) -> EtcdError:
    code, details = error.code().name, error.details() or ""
    if code == "DEADLINE_EXCEEDED":
        hint = "The member is stopped or overloaded, or the cluster has no quorum. See: journalctl -u etcd"
        return EtcdTimeout(f"etcd did not respond within {timeout:g} s", hint=hint, node=node)
    if code == "UNAVAILABLE" and details.startswith("etcdserver: "):
        return EtcdUnavailable(f"etcd is unavailable: {details.removeprefix('etcdserver: ')}", node=node)
    if code in {"UNAVAILABLE", "CANCELLED"}:
        for texts, message, hint in CONNECTION_FAILURES:
            if any(text in details.lower() for text in texts):
                return EtcdUnavailable(message, hint=hint, node=node)
        return EtcdUnavailable("etcd is unreachable", hint=details, node=node)
    if code == "UNIMPLEMENTED":
        return EtcdRefused("this etcd version does not support the request", hint=details, node=node)
    return EtcdRefused(details.removeprefix("etcdserver: ") or code, node=node)


@dataclass(frozen=True)
class MemberRow:
    """An entry in etcd's member list. A member that has never started has no name."""

    id: str
    name: str
    peer_urls: tuple[str, ...]
    learner: bool = False
    client_urls: tuple[str, ...] = ()

    @cached_property
    def hosts(self) -> tuple[str, ...]:
        """The hosts in the member's peer URLs."""
        return tuple(url.split("//", 1)[-1].rsplit(":", 1)[0] for url in self.peer_urls)


LARGEST_HASHED = 512 << 20  # bytes; hashing a larger database would block the member's clients for seconds


@dataclass(frozen=True)
class MemberStatus:
    """The status that an etcd member reports. `error` is set if it could not be queried."""

    error: str = ""
    id: str = ""
    cluster: str = ""  # the cluster ID
    other_cluster: bool = False  # its cluster ID differs from the other members', as after a start without data
    leader: str = ""  # "" if the member knows of no leader
    terms: tuple[int, ...] = ()  # the Raft term in two consecutive readings
    index: int = 0
    applied: int = 0
    version: str = ""
    storage_version: str = ""
    downgrade: str = ""  # the target version of an enabled downgrade
    db_size: int = 0
    db_in_use: int = 0
    quota: int = 0
    learner: bool = False
    alarms: tuple[str, ...] = ()
    seconds: float = 0.0
    linearizable: str = "not asked"  # "" if a linearizable read succeeded, otherwise the error
    hash: int | None = None  # HashKV at the snapshot's common revision
    hash_late: bool = False  # only the HashKV call timed out
    compacted: int = 0  # the compact revision, from which the hash starts
    revision: int = 0


@dataclass(frozen=True)
class Alarm:
    """An active alarm: NOSPACE or CORRUPT."""

    member: str  # the member ID
    kind: str


@dataclass(frozen=True)
class HashKV:
    """The hash of a member's keys at a revision. It is equal on members with the same compact revision."""

    revision: int
    hash: int
    compact_revision: int


@dataclass(frozen=True)
class Row:
    """A key and its value."""

    key: bytes
    value: bytes = field(repr=False)


STORED_AS = {
    "nodes": "minions",
    "replicationcontrollers": "controllers",
    "services": "services/specs",
    "endpoints": "services/endpoints",
}


def resource_prefix(resource: str) -> bytes:
    """Return the key prefix of a resource, assuming the API server's default --etcd-prefix."""
    return f"/registry/{STORED_AS.get(resource, resource)}/".encode()


def range_end(prefix: bytes) -> bytes:
    """Return the end of the range that covers all keys with a prefix."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


WRITE_TEST_TTL = 30  # seconds until etcd expires a write test's key
STALLED_AFTER = 15.0  # seconds without data after which a snapshot stream counts as stalled
SHA256_SIZE = 32  # bytes at the end of a snapshot
ALARM = re.compile(r"alarm:(\w+)")
CHANNEL_OPTIONS = (
    ("grpc.enable_http_proxy", 0),
    # Tunnels reuse local ports, so a channel must not inherit another channel's connection or backoff.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.max_receive_message_length", 256 << 20),  # enough for a page of 100 Secrets of the maximum size
)


class MemberClient:
    """An mTLS client for one member. Every call has a deadline and raises EtcdError on failure."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        ca: bytes,
        cert: bytes,
        key: bytes,
        timeout: float,
        node: str = "",
        certified: str = "",
    ) -> None:
        """Credentials are PEM and stay in memory. `certified` is the name to verify, if it differs from `host`."""
        # gRPC and etcd3 take 250 ms to import, which commands that never contact etcd should not pay.
        from cpkit.etcd import rpc

        self.node = node
        self.timeout = timeout
        self._rpc: Any = rpc.etcdrpc
        self.etcd3: Etcd3Client = rpc.Client(
            host=f"[{host}]" if ":" in host else host,
            port=port,
            ca_cert=ca,
            cert_cert=cert,
            cert_key=key,
            timeout=timeout,
            grpc_options=[*CHANNEL_OPTIONS, *([("grpc.ssl_target_name_override", certified)] if certified else [])],
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. Calls in progress fail with EtcdUnavailable."""
        self.etcd3.close()

    def status(self) -> MemberStatus:
        """Return the member's status. This works without quorum."""
        reply = self._call(self.etcd3.maintenancestub.Status, self._rpc.StatusRequest())
        own = f"memberID:{reply.header.member_id} "
        alarms = (ALARM.search(error) for error in reply.errors if error.startswith(own))
        return MemberStatus(
            id=f"{reply.header.member_id:x}",
            cluster=f"{reply.header.cluster_id:x}",
            leader=f"{reply.leader:x}" if reply.leader else "",
            terms=(reply.raftTerm,),
            index=reply.raftIndex,
            applied=reply.raftAppliedIndex,
            version=reply.version,
            storage_version=reply.storageVersion,
            downgrade=reply.downgradeInfo.targetVersion if reply.downgradeInfo.enabled else "",
            db_size=reply.dbSize,
            db_in_use=reply.dbSizeInUse,
            quota=reply.dbSizeQuota,
            learner=reply.isLearner,
            # Unlike the Alarm call, this works without quorum.
            alarms=tuple(alarm.group(1) for alarm in alarms if alarm),
            revision=reply.header.revision,
        )

    def members(self, *, linearizable: bool = True) -> tuple[MemberRow, ...]:
        """List the members, as agreed by a quorum if `linearizable`, or else from this member's local state."""
        request = self._rpc.MemberListRequest(linearizable=linearizable)
        return _members(self._call(self.etcd3.clusterstub.MemberList, request))

    def add_learner(self, *peer_urls: str) -> MemberRow:
        """Add a non-voting member."""
        request = self._rpc.MemberAddRequest(peerURLs=peer_urls, isLearner=True)
        return _member(self._call(self.etcd3.clusterstub.MemberAdd, request).member)

    def promote(self, member: str) -> tuple[MemberRow, ...]:
        """Promote a learner to a voting member. etcd refuses until it has caught up with the leader."""
        request = self._rpc.MemberPromoteRequest(ID=int(member, 16))
        return _members(self._call(self.etcd3.clusterstub.MemberPromote, request))

    def remove(self, member: str) -> tuple[MemberRow, ...]:
        """Permanently remove a member from the cluster."""
        request = self._rpc.MemberRemoveRequest(ID=int(member, 16))
        return _members(self._call(self.etcd3.clusterstub.MemberRemove, request))

    def move_leader(self, member: str) -> None:
        """Transfer leadership to another voting member. etcd refuses unless this member is the leader."""
        self._call(self.etcd3.maintenancestub.MoveLeader, self._rpc.MoveLeaderRequest(targetID=int(member, 16)))

    def alarms(self) -> tuple[Alarm, ...]:
        """List the cluster's active alarms. This requires quorum."""
        request = self._rpc.AlarmRequest(action=self._rpc.AlarmRequest.GET)
        reply = self._call(self.etcd3.maintenancestub.Alarm, request)
        return tuple(Alarm(f"{row.memberID:x}", self._rpc.AlarmType.Name(row.alarm)) for row in reply.alarms)

    def disarm(self, alarm: Alarm) -> None:
        """Disarm an alarm. etcd raises it again if the cause remains."""
        kind = self._rpc.AlarmType.Value(alarm.kind)
        request = self._rpc.AlarmRequest(
            action=self._rpc.AlarmRequest.DEACTIVATE, memberID=int(alarm.member, 16), alarm=kind
        )
        self._call(self.etcd3.maintenancestub.Alarm, request)

    def validate_downgrade(self, version: str) -> None:
        """Check that the cluster can be downgraded to a minor version such as 3.6; raise etcd's reason if not."""
        self._downgrade("VALIDATE", version)

    def enable_downgrade(self, version: str) -> None:
        """Switch the cluster to the storage format of a minor version such as 3.6, and let such members join."""
        self._downgrade("ENABLE", version)

    def cancel_downgrade(self) -> None:
        """Cancel an enabled downgrade."""
        self._downgrade("CANCEL", "")

    def compact(self, revision: int, *, timeout: float | None = None) -> None:
        """Compact the history before a revision, and wait until it is removed from the database."""
        request = self._rpc.CompactionRequest(revision=revision, physical=True)
        self._call(self.etcd3.kvstub.Compact, request, timeout)

    def defragment(self, *, timeout: float) -> None:
        """Rewrite the database file without free pages. The member serves no requests meanwhile."""
        self._call(self.etcd3.maintenancestub.Defragment, self._rpc.DefragmentRequest(), timeout)

    def keys(self, start: bytes, end: bytes, *, revision: int, limit: int) -> tuple[bytes, ...]:
        """Read the first keys of a range from this member's local data. An `end` of one zero byte is unbounded."""
        request = self._rpc.RangeRequest(
            key=start, range_end=end, revision=revision, limit=limit, keys_only=True, serializable=True
        )
        return tuple(row.key for row in self._call(self.etcd3.kvstub.Range, request).kvs)

    def rows(self, start: bytes, end: bytes, *, revision: int, limit: int) -> tuple[Row, ...]:
        """Read the first rows of a range at a revision. Revision 0 makes a linearizable read of the current data."""
        request = self._rpc.RangeRequest(
            key=start, range_end=end, revision=revision, limit=limit, serializable=bool(revision)
        )
        return tuple(Row(row.key, row.value) for row in self._call(self.etcd3.kvstub.Range, request).kvs)

    def count(self, start: bytes, end: bytes, *, revision: int) -> int:
        """Count the keys in a range at a revision, from this member's local data."""
        request = self._rpc.RangeRequest(
            key=start, range_end=end, revision=revision, count_only=True, serializable=True
        )
        return int(self._call(self.etcd3.kvstub.Range, request).count)

    def hash_kv(self, revision: int = 0) -> HashKV:
        """Hash this member's keys up to a revision, or up to the latest one if that is 0."""
        request = self._rpc.HashKVRequest(revision=revision)
        reply = self._call(self.etcd3.maintenancestub.HashKV, request)
        # Before etcd 3.6, the reply does not include the revision that was hashed.
        hashed = reply.hash_revision or revision or reply.header.revision
        return HashKV(hashed, reply.hash, reply.compact_revision)

    def probe(self, *, timeout: float | None = None) -> int:
        """Make a linearizable read, and return the revision at which it was served."""
        request = self._rpc.RangeRequest(key=b"\0", count_only=True)
        return int(self._call(self.etcd3.kvstub.Range, request, timeout).header.revision)

    def prove_write(self, key: bytes) -> int:
        """Write a key, delete it, and return the revision of the write."""
        request = self._rpc.LeaseGrantRequest(TTL=WRITE_TEST_TTL)
        lease = self._call(self.etcd3.leasestub.LeaseGrant, request).ID
        try:
            put = self._rpc.PutRequest(key=key, value=b"cpkit", lease=lease)
            return int(self._call(self.etcd3.kvstub.Put, put).header.revision)
        finally:
            self._call(self.etcd3.leasestub.LeaseRevoke, self._rpc.LeaseRevokeRequest(ID=lease))

    def snapshot(self, *, timeout: float) -> "Snapshot":
        """Start streaming the member's database. This works without quorum."""
        return Snapshot(self, self.etcd3.maintenancestub.Snapshot, self._rpc.SnapshotRequest(), timeout)

    def _downgrade(self, action: str, version: str) -> None:
        kind = self._rpc.DowngradeRequest.DowngradeAction.Value(action)
        request = self._rpc.DowngradeRequest(action=kind, version=version)
        self._call(self.etcd3.maintenancestub.Downgrade, request)

    def _call(self, method: Callable[..., Any], request: Any, timeout: float | None = None) -> Any:
        limit = self.timeout if timeout is None else timeout
        with translate_errors(self.node, limit):
            return method(request, limit)


class Snapshot:
    """A member's database as a single-use stream of chunks. Reading fails at the end if the SHA-256 is wrong."""

    def __init__(self, client: MemberClient, method: Callable[..., Any], request: Any, timeout: float) -> None:
        """Wait for the first chunk, which carries the size."""
        self._node, self._timeout = client.node, timeout
        with translate_errors(self._node, timeout):
            self._replies = method(request, timeout)
        self._waiting_since: float | None = None
        self._stalled, self._closed = False, threading.Event()
        threading.Thread(target=self._cancel_when_stalled, daemon=True).start()
        self._first = self._next()
        rest = self._first.remaining_bytes + len(self._first.blob) if self._first else 0
        self.size: int = rest + SHA256_SIZE  # etcd does not count the checksum

    def __iter__(self) -> Iterator[bytes]:
        digest, held_back = hashlib.sha256(), b""
        try:
            reply = self._first
            while reply is not None:
                held_back += reply.blob
                digest.update(held_back[:-SHA256_SIZE])
                held_back = held_back[-SHA256_SIZE:]
                yield reply.blob
                reply = self._next()
        finally:
            self.close()
        if held_back != digest.digest():
            raise EtcdRefused("the snapshot was corrupted in transfer: its SHA-256 does not match", node=self._node)

    def close(self) -> None:
        """Cancel the stream."""
        self._closed.set()
        self._replies.cancel()

    def _next(self) -> Any:
        self._waiting_since = time.monotonic()
        try:
            with translate_errors(self._node, self._timeout):
                return next(self._replies, None)
        except EtcdError as error:
            self.close()  # also ends the thread that watches for a stall
            if not self._stalled:
                raise
            text = f"the snapshot stalled: etcd sent nothing for {STALLED_AFTER:g} s"
            hint = "The member is frozen, or unreachable from this machine."
            raise EtcdTimeout(text, hint=hint, node=self._node) from error
        finally:
            self._waiting_since = None

    def _cancel_when_stalled(self) -> None:
        while not self._closed.wait(1):
            since = self._waiting_since
            if since is not None and time.monotonic() - since > STALLED_AFTER:
                self._stalled = True
                self.close()


def _members(reply: Any) -> tuple[MemberRow, ...]:
    return tuple(sorted(map(_member, reply.members), key=lambda member: member.id))


def _member(row: Any) -> MemberRow:
    return MemberRow(f"{row.ID:x}", row.name, tuple(row.peerURLs), row.isLearner, tuple(row.clientURLs))
