"""Read the status and the member list from each etcd member."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from threading import Condition
from time import monotonic

from cpkit.errors import CpkitError, Unreachable
from cpkit.etcd import client
from cpkit.etcd.client import LARGEST_HASHED, EtcdTimeout, MemberRow, MemberStatus, range_end
from cpkit.inventory.cluster import ExternalMember, Node
from cpkit.inventory.validators import parse_endpoint
from cpkit.layout.paths import ETCD_SETTINGS, MANIFESTS, PKI
from cpkit.snapshot.agent.pki import etcd_files
from cpkit.snapshot.manifests import read_manifests
from cpkit.ssh import LARGEST_FILES, Connection, connect, first_answer, read_files


class CommonRevision:
    """The revision at which all members are hashed: the lowest that any of them reports in time."""

    def __init__(self, members: Iterable[str], timeout: float) -> None:
        self._awaited = set(members)
        self._timeout = timeout
        self._reported: list[int] = []
        self._decided: int | None = None
        self._changed = Condition()

    def report(self, member: str, revision: int | None) -> None:
        """Report a member's revision, or None if it is unreachable. Only a member's first report counts."""
        with self._changed:
            if member in self._awaited and revision is not None:
                self._reported.append(revision)
            self._awaited.discard(member)
            self._changed.notify_all()

    def wait(self) -> int | None:
        """Wait for the reports. A late member gets the revision that was chosen without it."""
        end = monotonic() + self._timeout
        with self._changed:
            while self._decided is None and self._awaited and (left := end - monotonic()) > 0:
                self._changed.wait(left)
            if self._decided is None and self._reported:
                self._decided = min(self._reported)
            return self._decided


SERVERS = b"/registry/masterleases/"  # one key per API server, renewed every few seconds
MOST_SERVERS = 100


@dataclass(frozen=True)
class Answer:
    """A member's status, and its view of the member list."""

    status: MemberStatus
    members: tuple[MemberRow, ...] = ()
    revision: int = 0  # of its hash
    servers: tuple[str, ...] | None = None  # addresses of the API servers that hold a lease


def ask_member(client: "client.MemberClient", common: CommonRevision) -> Answer:
    """Query one member. Anything that it fails to return is unknown."""
    began = monotonic()
    try:
        status = client.status()
    except CpkitError as error:
        common.report(client.node, None)
        return Answer(MemberStatus(error=error.message))
    status = replace(status, seconds=monotonic() - began)
    common.report(client.node, status.revision)
    try:
        rows = client.members(linearizable=False)
        status = replace(status, linearizable=_reads_through_leader(client))
        revision = common.wait() or 0
        status = replace(status, terms=(*status.terms, *client.status().terms))
        servers = None if status.learner else _servers(client)
    except CpkitError as error:
        return Answer(replace(status, error=error.message))
    return Answer(_hashed(client, revision, status), rows, revision, servers)


def _reads_through_leader(client: "client.MemberClient") -> str:
    try:
        client.probe()
    except CpkitError as error:
        return error.message
    return ""


def _hashed(client: "client.MemberClient", revision: int, status: MemberStatus) -> MemberStatus:
    """Add the member's hash. This call comes last because it blocks all others."""
    if not revision or status.db_size > LARGEST_HASHED:
        return status
    try:
        hashed = client.hash_kv(revision)
    except EtcdTimeout:
        return replace(status, hash_late=True)
    except CpkitError:
        return status
    return replace(status, hash=hashed.hash, compacted=hashed.compact_revision)


def _servers(client: "client.MemberClient") -> tuple[str, ...]:
    keys = client.keys(SERVERS, range_end(SERVERS), revision=0, limit=MOST_SERVERS)
    return tuple(key.removeprefix(SERVERS).decode("utf-8", "replace") for key in keys)


FILES = tuple(
    f"{PKI}/{name}" for name in ("etcd/ca.crt", "etcd/healthcheck-client.crt", "etcd/healthcheck-client.key", "ca.crt")
)
FILES_OF_API_SERVER = tuple(path.replace("etcd/healthcheck", "apiserver-etcd") for path in FILES)
API_SERVER = f"{MANIFESTS}/kube-apiserver.yaml"
PORT = 2379


@dataclass(frozen=True)
class Credentials:
    """PEM credentials for an etcd client, in the order of FILES. The key stays in this process's memory."""

    authorities: bytes
    certificate: bytes
    key: bytes = field(repr=False)
    cluster: bytes  # the cluster CA bundle


def credentials(connection: Connection, *, timeout: float) -> Credentials:
    """Read the node's etcd health check certificate, its key, and the CAs."""
    try:
        return Credentials(*read_files(connection, FILES, timeout=timeout).values())
    except CpkitError as error:
        if isinstance(error, Unreachable) or not (moved := moved_files(connection, timeout=timeout)):
            raise
    return _read_moved(connection, FILES, moved, timeout)


def _read_moved(connection: Connection, usual: Iterable[str], moved: Mapping[str, str], timeout: float) -> Credentials:
    paths = [moved.get(path, path) for path in usual]
    contents = read_files(connection, [*dict.fromkeys(paths)], timeout=timeout)  # etcd may use the cluster CA
    return Credentials(*(contents[path] for path in paths))


def moved_files(connection: Connection, *, timeout: float) -> dict[str, str]:
    """Certificates and keys that are not where kubeadm puts them: kubeadm's path -> path on the node."""
    lines = ["grep", "--no-filename", "--ignore-case", "etcd", ETCD_SETTINGS, API_SERVER]  # either may be missing
    done = connection.run(lines, sudo=True, timeout=timeout, limit=LARGEST_FILES)
    return etcd_files(done.stdout.decode(errors="replace"), read_manifests(connection, timeout=timeout).host_paths)


@contextmanager
def member_client(
    connection: Connection,
    pems: Credentials,
    *,
    timeout: float,
    port: int = PORT,
    host: str = "127.0.0.1",
    name: str = "",
) -> Iterator[client.MemberClient]:
    """Yield a client for the node's member, or for another host's member, tunneled through the connection."""
    name = name or connection.node.name
    with (
        connection.tunnel(port, host) as local,
        client.MemberClient(
            *local, ca=pems.authorities, cert=pems.certificate, key=pems.key, timeout=timeout, node=name, certified=host
        ) as member,
    ):
        yield member


@contextmanager
def open_member(member: Node | ExternalMember, *, timeout: float) -> Iterator[client.MemberClient]:
    """Connect to a member and yield a client. `timeout` applies to each call."""
    with first_answer(member.through if isinstance(member, ExternalMember) else [member], connect) as connection:
        if isinstance(member, ExternalMember):
            pems = _read_moved(connection, FILES_OF_API_SERVER, moved_files(connection, timeout=timeout), timeout)
            host, port = parse_endpoint(member.url.removeprefix("https://"))
        else:
            pems, host, port = credentials(connection, timeout=timeout), "127.0.0.1", PORT
        with member_client(connection, pems, timeout=timeout, port=port, host=host, name=member.name) as opened:
            yield opened
