"""Read all nodes at once, within a deadline."""

import json
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import CancelledError, Future, InvalidStateError, ThreadPoolExecutor
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from ssl import PROTOCOL_TLS_CLIENT, SSLContext
from threading import Semaphore
from time import monotonic
from typing import Any, TypeVar, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from pydantic import TypeAdapter, ValidationError

from cpkit.errors import CpkitError
from cpkit.etcd.client import MemberStatus
from cpkit.inventory.cluster import Cluster, Endpoint, ExternalMember, Node
from cpkit.pki.authorities import CA_KEYS, CLUSTER_CA, ENCRYPTION
from cpkit.pki.certificates import is_issued_by, profile_of, sans_of
from cpkit.snapshot.etcd import Answer, CommonRevision, ask_member, credentials, member_client, open_member
from cpkit.snapshot.manifests import EtcdStorage, Manifests, read_manifests
from cpkit.snapshot.model import (
    Certificate,
    DesiredState,
    Disk,
    EtcdFacts,
    NodeFacts,
    Pem,
    Probe,
    Report,
    Snapshot,
    clock_offset,
)
from cpkit.ssh import Connection, connect, fan_out, read_files
from cpkit.waiting import wait_for

T = TypeVar("T")
OLDEST_PYTHON = (3, 9)
LARGEST_REPORT = 16 << 20  # bytes; with 5000 nodes it has 2 MiB
MOST_CERTIFICATES = 500  # of one node, which has some 30; each is compared with each CA
parser: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)


class PythonMissing(CpkitError):
    """The node has no python3, or one that is too old."""


def run_program(
    connection: Connection, name: str, answer: type[T], *, timeout: float, private: str = "", **arguments: Any
) -> T:
    """Run one of the scripts in this directory as root on a node, and parse the JSON that it prints.

    `private` becomes its second argument by way of stdin, so that neither ps nor sudo's log shows it.
    """
    text = Path(__file__).with_name(name).read_bytes()
    if private:
        text = f"import sys; sys.argv.append({private!a}); exec({text!r})".encode()
    argv = ["python3", "-IS", "-", json.dumps(arguments)]
    done = connection.run(argv, stdin=text, sudo=True, timeout=timeout, limit=LARGEST_REPORT)
    node = connection.node.name
    hint = "Does `sudo python3 -c 'import json'` work on it, and print nothing?"
    if done.rc:
        version = connection.run(["python3", "--version"], timeout=timeout).stdout.decode().removeprefix("Python ")
        if tuple(int(part) for part in version.strip().split(".")[:2] if part) < OLDEST_PYTHON:
            problem = f"Python {version.strip()} is older than 3.9" if version else "python3 is missing"
            raise PythonMissing(problem, hint="Install it: `apt-get install python3`.", node=node)
        raise CpkitError(f"facts cannot be read: {done.last_error}", hint=hint, node=node)
    try:
        return cast("T", parser(answer).validate_json(done.stdout))
    except ValidationError as error:
        raise CpkitError(f"unexpected output: {error.errors()[0]['msg']}", hint=hint, node=node) from error


EMBEDDED = "#certificate-authority"  # ends the path of a CA that a kubeconfig embeds
Authorities = Mapping[str, list[x509.Certificate]]


def parse_certificates(pems: Iterable[Pem]) -> tuple[Certificate, ...]:
    """Parse the certificates of a node; a bundle of CAs counts as several, an unreadable file as one with an error."""
    loaded: dict[str, list[x509.Certificate]] = {}
    broken: dict[str, str] = {}
    files = {pem.path: pem for pem in pems}
    for path, pem in files.items():
        try:
            loaded[path] = x509.load_pem_x509_certificates(pem.pem.encode())
        except ValueError as error:
            broken[path] = str(error) or "not a certificate"
    if (count := sum(map(len, loaded.values()))) > MOST_CERTIFICATES:
        most = max(loaded, key=lambda path: len(loaded[path]))
        raise CpkitError(f"it has {count} certificates, most of them in {most}", hint="Look at that file.")
    authorities = {path: found for path, found in loaded.items() if path.endswith("ca.crt")}
    return tuple(
        _describe(files[path], certificate, authorities)
        for path, found in loaded.items()
        for certificate in (found if path in authorities or path.endswith(EMBEDDED) else found[:1])
    ) + tuple(Certificate(path, "", "", "", "", 0, 0, error=error) for path, error in broken.items())


def _parse_served_certificates(pems: Mapping[str, str]) -> dict[str, Certificate]:
    found = {}
    for name, pem in pems.items():
        with suppress(ValueError):
            found[name] = _describe(Pem("", pem), x509.load_pem_x509_certificate(pem.encode()), {})
    return found


def _describe(pem: Pem, certificate: x509.Certificate, authorities: Authorities) -> Certificate:
    signed_by, signer = _find_signer(pem.path, certificate, authorities)
    return Certificate(
        path=pem.path,
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        serial=f"{certificate.serial_number:x}",
        fingerprint=certificate.fingerprint(hashes.SHA256()).hex(),
        not_before=certificate.not_valid_before_utc.timestamp(),
        not_after=certificate.not_valid_after_utc.timestamp(),
        sans=sans_of(certificate),
        authority=pem.path in authorities or pem.path.endswith(EMBEDDED),
        key=pem.key,
        signed_by=signed_by,
        signer=signer,
        profile=profile_of(certificate),
    )


def _find_signer(path: str, certificate: x509.Certificate, authorities: Authorities) -> tuple[str, str]:
    """Return the file of the CA that signed a certificate, and that CA's fingerprint."""
    # A CA is looked for in its own file first, for two files may hold the same one.
    for candidate in sorted(authorities, key=lambda name: name != path):
        for authority in authorities[candidate]:
            if is_issued_by(certificate, authority):
                return candidate, authority.fingerprint(hashes.SHA256()).hex()
    return "", ""


CALL_TIMEOUT = 4.0  # seconds for one call to etcd
ENDPOINT_TIMEOUT = 4.0  # seconds for the API behind the balancer
REVISION_TIMEOUT = 0.7  # seconds the first member waits for the others' revisions
ANSWER_TIME = 0.7  # seconds the agent's answer may need once its time is over
RETURN_TIME = 0.3  # seconds a visit has to return what it got, after what was too late
AT_ONCE = 20  # machines that are read at once, as many as Ansible changes


@dataclass(frozen=True)
class Visit:
    """What one connection to one node brought back."""

    facts: NodeFacts
    etcd: Answer


@dataclass(frozen=True)
class Reading:
    """What the visits of one reading share."""

    cluster: Cluster
    common: CommonRevision
    ca: "Future[str]"  # the cluster's CA, from whichever node returns it first
    end: float  # of each visit, by the monotonic clock
    turns: Semaphore = field(default_factory=lambda: Semaphore(AT_ONCE))

    @property
    def left(self) -> float:
        """Seconds left to read."""
        return max(0.1, self.end - monotonic())

    def found_ca(self, pem: bytes) -> None:
        """Note the cluster's CA, unless another node was faster."""
        with suppress(InvalidStateError):
            self.ca.set_result(pem.decode())

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Wait until few others are being read: where machines share processors, etcd would answer none of them.

        Machines that hang do not hold up the others for more than half of the time.
        """
        taken = self.turns.acquire(timeout=self.left / 2)
        try:
            yield
        finally:
            if taken:
                self.turns.release()


def patience(cluster: Cluster) -> float:
    """Seconds in which all nodes must have answered.

    They do so in one. The rest of the time is for busy ones, which are no reason to stop a run; and for this machine,
    which has more work with more nodes.
    """
    return max(20.0, len(cluster.nodes))


def collect(cluster: Cluster, *, deadline: float | None = None) -> Snapshot:
    """Read everything there is to know of a cluster; what cannot be read in time is unknown in the snapshot."""
    deadline = patience(cluster) if deadline is None else deadline
    began, wall = monotonic(), time.time()
    common = CommonRevision(cluster.members, REVISION_TIMEOUT)
    end = began + deadline - RETURN_TIME
    reading = Reading(cluster, common, Future(), end)
    pool = ThreadPoolExecutor(2)
    external = pool.submit(_ask_external_members, reading)
    endpoint = pool.submit(_probe_endpoint_with_ca, reading)
    visits = fan_out(cluster.nodes, lambda node: _visit(node, reading), deadline=deadline)
    reading.ca.cancel()  # if no node returned it, nobody waits for it any longer
    found = {node.name: _visit_or_error(node, visits[node.name]) for node in cluster.nodes}
    probe = None
    with suppress(FutureTimeout):
        probe = endpoint.result(timeout=reading.left)
    answers = external.result() or {node.name: found[node.name].etcd for node in cluster.control_plane}
    pool.shutdown(wait=False, cancel_futures=True)
    return Snapshot(
        taken=wall,
        seconds=monotonic() - began,
        plan=DesiredState.of(cluster),
        nodes={name: visit.facts for name, visit in found.items()},
        etcd=etcd_facts(answers),
        endpoint=probe,
    )


def collect_again(cluster: Cluster, snapshot: Snapshot, names: Collection[str]) -> Snapshot:
    """Update the facts of some hosts in a snapshot. Those of the other hosts and of etcd stay as they were."""
    deadline, nodes = patience(cluster), [node for node in cluster.nodes if node.name in names]
    reading = Reading(cluster, CommonRevision((), 0), Future(), monotonic() + deadline - RETURN_TIME)

    def visit(node: Node) -> Visit:
        with connect(node) as connection:
            return Visit(_read_facts(connection, reading), Answer(MemberStatus()))

    taken, visits = time.time(), fan_out(nodes, visit, deadline=deadline)
    facts = {node.name: _visit_or_error(node, visits[node.name]).facts for node in nodes}
    return replace(snapshot, taken=taken, nodes={**snapshot.nodes, **facts})


def collect_until(cluster: Cluster, complete: Callable[[Snapshot], bool], *, timeout: float) -> Snapshot:
    """Read a cluster again until nothing is missing or the time is up: a busy node may answer too late once."""
    return wait_for(lambda: collect(cluster), complete, timeout=timeout)


def _visit(node: Node, reading: Reading) -> Visit:
    try:
        with reading.turn(), connect(node) as connection, ThreadPoolExecutor(1) as beside:
            facts = beside.submit(_read_facts, connection, reading)
            answer = _ask_member(connection, reading) if node.role == "control_plane" else Answer(MemberStatus())
            return Visit(facts.result(), answer)
    finally:
        if not reading.cluster.external_members:
            reading.common.report(node.name, None)


def _visit_or_error(node: Node, visit: Visit | CpkitError) -> Visit:
    if isinstance(visit, Visit):
        return visit
    facts = NodeFacts(node.name, node.role, node.address, error=visit.message, hint=visit.hint)
    return Visit(facts, Answer(MemberStatus(error=visit.message)))


def issuers_to_ask(cluster: Cluster) -> list[tuple[str, str, str]]:
    """The inventory's OIDC issuers, as the agent takes them."""
    return [(each.url, each.discovery, each.authority) for each in cluster.spec.login_issuers]


def _read_static_pods(connection: Connection, cluster: Cluster, timeout: float) -> Manifests:
    """The manifests of a node whose control plane runs as static Pods; only they say where its files are."""
    static = cluster.layout.static_pods and connection.node.role == "control_plane"
    return read_manifests(connection, timeout=timeout) if static else Manifests()


def _read_facts(connection: Connection, reading: Reading) -> NodeFacts:
    node = connection.node
    try:
        manifests = _read_static_pods(connection, reading.cluster, reading.left)
        sent = time.time()
        report = run_program(
            connection,
            "agent.py",
            Report,
            timeout=reading.left,
            section="health",
            role=node.role,
            address=node.address,
            peers={peer.name: peer.address for peer in reading.cluster.control_plane if peer.name != node.name},
            data_dir=manifests.etcd.data_dir or reading.cluster.spec.etcd_data_dir,
            wal_dir=manifests.etcd.wal_dir,
            host_paths=manifests.host_paths,
            endpoint=(reading.cluster.endpoint.host, reading.cluster.endpoint.port),
            dns=[reading.cluster.dns_address, f"kubernetes.default.svc.{reading.cluster.spec.cluster_dns_domain}"],
            seconds=max(1.0, reading.left - ANSWER_TIME),
            layout=reading.cluster.spec.cluster_layout,
            member=not reading.cluster.external_members,
            issuers=issuers_to_ask(reading.cluster),
        )
    except CpkitError as error:
        return NodeFacts(node.name, node.role, node.address, error=error.message, hint=error.hint)
    return NodeFacts(
        name=node.name,
        role=node.role,
        address=node.address,
        host=replace(report.host, duplicate_manifests=manifests.duplicates),
        certificates=parse_certificates(report.certificates),
        served=_parse_served_certificates(report.served),
        clock=clock_offset(report.clock, sent, time.time()),
    )


def _ask_member(connection: Connection, reading: Reading) -> Answer:
    """Ask the node's etcd member with the node's own health-check certificate, whose key stays in memory."""
    try:
        if reading.cluster.external_members:
            reading.found_ca(*read_files(connection, CLUSTER_CA[:1], timeout=reading.left).values())
            return Answer(MemberStatus())
        held = credentials(connection, timeout=reading.left)
        reading.found_ca(held.cluster)
        with member_client(connection, held, timeout=CALL_TIMEOUT) as client:
            return ask_member(client, reading.common)
    except CpkitError as error:
        return Answer(MemberStatus(error=error.message))


def _ask_external_members(reading: Reading) -> dict[str, Answer]:
    def ask(member: ExternalMember) -> Answer:
        with open_member(member, timeout=CALL_TIMEOUT) as client:
            return ask_member(client, reading.common)

    return {
        name: answer if isinstance(answer, Answer) else Answer(MemberStatus(error=answer.message))
        for name, answer in fan_out(reading.cluster.external_members, ask, deadline=reading.left).items()
    }


def _probe_endpoint_with_ca(reading: Reading) -> Probe | None:
    try:
        ca = reading.ca.result(timeout=reading.left)
    except (FutureTimeout, CancelledError):
        return None
    return probe_endpoint(reading.cluster.endpoint, ca, timeout=min(ENDPOINT_TIMEOUT, reading.left))


def probe_endpoint(endpoint: Endpoint, ca: str, *, timeout: float) -> Probe:
    """Ask /readyz once, verified against the cluster's CA alone."""
    began = monotonic()
    context = SSLContext(PROTOCOL_TLS_CLIENT)
    connection = HTTPSConnection(endpoint.host, endpoint.port, timeout=timeout, context=context)
    try:
        context.load_verify_locations(cadata=ca)
        connection.request("GET", "/readyz")
        return Probe(status=connection.getresponse().status, seconds=monotonic() - began)
    except (OSError, ValueError, HTTPException) as error:  # ValueError: the node's ca.crt is empty
        text = getattr(error, "strerror", None) or str(error) or type(error).__name__
        return Probe(seconds=monotonic() - began, error=text)
    finally:
        connection.close()


def etcd_facts(answers: Mapping[str, Answer]) -> EtcdFacts:
    """Join what the members say; one that serves another cluster than the newest counts as one that does not answer.

    A restored cluster has a later revision than the one it replaces, and a member that started empty the earliest.
    The member list comes from a member that has quorum if there is one, for another's may be out of date.
    """
    every = [answer for answer in answers.values() if answer.members]
    cluster = max(every, key=lambda answer: answer.status.revision).status.cluster if every else ""
    listed = [answer for answer in every if answer.status.cluster == cluster]
    listed.sort(key=lambda answer: answer.status.linearizable != "")
    return EtcdFacts(
        statuses={name: _of_cluster(answer.status, cluster) for name, answer in answers.items()},
        members=listed[0].members if listed else (),
        revision=max((answer.revision for answer in listed), default=0),
        servers=next((answer.servers for answer in listed if answer.servers is not None), None),
    )


def _of_cluster(status: MemberStatus, cluster: str) -> MemberStatus:
    if not cluster or status.cluster in {"", cluster}:
        return status
    error = f"it serves etcd cluster {status.cluster} and not that of the others, {cluster}"
    return MemberStatus(error=error, cluster=status.cluster, other_cluster=True)


RESTORE_READ_TIMEOUT = 30.0  # seconds for one node; it adds up the files of a large database
DONE, ABORTING = "done", "aborting"
# As in playbooks/plugins/modules/cpkit_restore.py.
RESTORE_STAGES = ("begun", "prepared", "held", "quiet", "switched", "committed", "started", "serving", DONE)


@dataclass(frozen=True)
class RestoreMarker:
    """How far a restore has come on a node."""

    restore: str = ""
    backup: str = ""
    stage: str = ""
    aside: str = ""  # where the old data is
    revision: int = 0  # that the restored data has
    rejected: bool = False  # the restored data failed its check and no API server has used it

    @property
    def under_way(self) -> bool:
        """Whether it was begun and is not over."""
        return self.stage != DONE

    def reached(self, stage: str) -> bool:
        """Whether it has come so far, or further."""
        return self.stage in RESTORE_STAGES and RESTORE_STAGES.index(self.stage) >= RESTORE_STAGES.index(stage)


@dataclass(frozen=True)
class RestoreFacts:
    """One control-plane node; `error` says why it could not be asked."""

    error: str = ""
    hint: str = ""
    marker: RestoreMarker | None = None
    cluster: str = ""  # the cluster it belongs to by its own account
    digests: Mapping[str, str] = field(default_factory=dict)  # path -> SHA-256, empty for a file that is not there
    storage: EtcdStorage = field(default_factory=EtcdStorage)
    other_database: str = ""  # what the running etcd has open, if that is not in the data directory
    duplicate_manifests: Mapping[str, str] = field(default_factory=dict)  # path -> component
    member: bool = False  # whether etcd has data here
    data_size: int = 0
    data_disk: Disk = field(default_factory=Disk)
    snapshot_disk: Disk = field(default_factory=Disk)
    etcdutl: str = ""
    kubernetes: str = ""

    @property
    def lacking(self) -> bool:
        """Whether it has not all that a control-plane node needs beside data: binaries, units, authorities and keys."""
        files = all(digest for path, digest in self.digests.items() if path not in CA_KEYS)
        return not (self.error or (self.etcdutl and self.kubernetes and files))


def read_node_restore_facts(connection: Connection, cluster: Cluster, paths: tuple[str, ...] = ()) -> RestoreFacts:
    """Read where one node keeps etcd's data, its state, and the digests of these files."""
    if not cluster.layout.managed:  # the encryption configuration may be at any path
        paths = tuple(path for path in paths if path != ENCRYPTION)
    manifests = _read_static_pods(connection, cluster, RESTORE_READ_TIMEOUT)
    storage = replace(manifests.etcd, data_dir=manifests.etcd.data_dir or cluster.spec.etcd_data_dir)
    facts = run_program(
        connection,
        "agent.py",
        RestoreFacts,
        timeout=RESTORE_READ_TIMEOUT,
        section="restore",
        data_dir=storage.data_dir,
        paths=paths,
        layout=cluster.spec.cluster_layout,
        host_paths=manifests.host_paths,
    )
    return replace(facts, storage=storage, duplicate_manifests=manifests.duplicates)


def read_restore_facts(cluster: Cluster, paths: tuple[str, ...]) -> dict[str, RestoreFacts]:
    """Read what a restore needs to know of every control-plane node, with the digests of these files."""

    def read(node: Node) -> RestoreFacts:
        with connect(node) as connection:
            return read_node_restore_facts(connection, cluster, paths)

    found = fan_out(cluster.control_plane, read, deadline=RESTORE_READ_TIMEOUT + 5)
    return {
        name: each if isinstance(each, RestoreFacts) else RestoreFacts(error=each.message, hint=each.hint)
        for name, each in found.items()
    }
