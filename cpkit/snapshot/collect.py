"""Read all nodes concurrently, within a deadline."""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import CancelledError, Future, InvalidStateError, ThreadPoolExecutor
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from http.client import HTTPException, HTTPSConnection
from ssl import PROTOCOL_TLS_CLIENT, SSLContext
from threading import Semaphore
from time import monotonic

from cpkit.errors import CpkitError
from cpkit.etcd.client import MemberStatus
from cpkit.inventory.cluster import Cluster, Endpoint, ExternalMember, Node
from cpkit.pki.authorities import CLUSTER_CA
from cpkit.snapshot.agent.health import read_health
from cpkit.snapshot.certificates import parse_certificates, parse_served_certificates
from cpkit.snapshot.etcd import Answer, CommonRevision, ask_member, credentials, member_client, open_member
from cpkit.snapshot.manifests import Manifests, read_manifests
from cpkit.snapshot.model import (
    DesiredState,
    EtcdFacts,
    NodeFacts,
    Probe,
    Report,
    Snapshot,
    clock_offset,
)
from cpkit.snapshot.remote import run_agent
from cpkit.ssh import Connection, connect, fan_out, read_files
from cpkit.waiting import wait_for

CALL_TIMEOUT = 4.0  # seconds for one call to etcd
ENDPOINT_TIMEOUT = 4.0  # seconds for a request to the API endpoint
REVISION_TIMEOUT = 0.7  # seconds that the first member waits for the others' revisions
ANSWER_TIME = 0.7  # seconds reserved for the agent to start and to send its report
RETURN_TIME = 0.3  # seconds reserved for a visit to return partial results
AT_ONCE = 20  # hosts that are read concurrently, the same as Ansible's forks


@dataclass(frozen=True)
class Visit:
    """The results from one node."""

    facts: NodeFacts
    etcd: Answer


@dataclass(frozen=True)
class Reading:
    """The state that the visits for one snapshot share."""

    cluster: Cluster
    common: CommonRevision
    ca: "Future[str]"  # the cluster's CA, from whichever node returns it first
    end: float  # the deadline of each visit, on the monotonic clock
    turns: Semaphore = field(default_factory=lambda: Semaphore(AT_ONCE))

    @property
    def left(self) -> float:
        """Seconds until the deadline."""
        return max(0.1, self.end - monotonic())

    def record_ca(self, pem: bytes) -> None:
        """Record the cluster's CA, unless another node already did."""
        with suppress(InvalidStateError):
            self.ca.set_result(pem.decode())

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Limit concurrent visits, because etcd times out if too many hosts that share CPUs are read at once.

        Hosts that hang delay the others by at most half of the remaining time.
        """
        acquired = self.turns.acquire(timeout=self.left / 2)
        try:
            yield
        finally:
            if acquired:
                self.turns.release()


def patience(cluster: Cluster) -> float:
    """Return the default deadline for reading all nodes, in seconds.

    A node normally responds within a second. The rest allows for busy nodes, which are no reason to stop a run, and
    for the workstation's load in large clusters.
    """
    return max(20.0, len(cluster.nodes)) * cluster.spec.cluster_timeout_scale


def collect(cluster: Cluster, *, deadline: float | None = None) -> Snapshot:
    """Take a snapshot of a cluster. Anything that cannot be read within `deadline` seconds is unknown."""
    deadline = patience(cluster) if deadline is None else deadline
    began, wall = monotonic(), time.time()
    common = CommonRevision(cluster.members, REVISION_TIMEOUT)
    end = began + deadline - RETURN_TIME
    reading = Reading(cluster, common, Future(), end)
    pool = ThreadPoolExecutor(2)
    external = pool.submit(_ask_external_members, reading)
    endpoint = pool.submit(_probe_endpoint_with_ca, reading)
    visits = fan_out(cluster.nodes, lambda node: _visit(node, reading), deadline=deadline)
    reading.ca.cancel()  # stop waiting for the CA if no node returned it
    results = {node.name: _visit_or_error(node, visits[node.name]) for node in cluster.nodes}
    probe = None
    with suppress(FutureTimeout):
        probe = endpoint.result(timeout=reading.left)
    answers = external.result() or {node.name: results[node.name].etcd for node in cluster.control_plane}
    pool.shutdown(wait=False, cancel_futures=True)
    return Snapshot(
        taken=wall,
        seconds=monotonic() - began,
        plan=DesiredState.of(cluster),
        nodes={name: visit.facts for name, visit in results.items()},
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
    """Take snapshots until one is complete or the timeout expires, because a busy node can miss a deadline."""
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
    """List the inventory's OIDC issuers as arguments for the agent."""
    return [(issuer.url, issuer.discovery, issuer.authority) for issuer in cluster.spec.login_issuers]


def _read_facts(connection: Connection, reading: Reading) -> NodeFacts:
    node = connection.node
    try:
        static = reading.cluster.layout.static_pods and node.role == "control_plane"
        manifests = read_manifests(connection, timeout=reading.left) if static else Manifests()
        sent = time.time()
        call = partial(
            read_health,
            role=node.role,
            address=node.address,
            peers={peer.name: peer.address for peer in reading.cluster.control_plane if peer.name != node.name},
            data_dir=manifests.etcd.data_dir or reading.cluster.spec.etcd_data_dir,
            wal_dir=manifests.etcd.wal_dir,
            host_paths=manifests.host_paths,
            endpoint=(reading.cluster.endpoint.host, reading.cluster.endpoint.port),
            dns=[reading.cluster.dns_address, f"kubernetes.default.svc.{reading.cluster.spec.cluster_dns_domain}"],
            seconds=max(1.0, reading.left - ANSWER_TIME),
            reader=reading.cluster.layout.reader,
            member=not reading.cluster.external_members,
            issuers=issuers_to_ask(reading.cluster),
        )
        report = run_agent(connection, call, Report, timeout=reading.left)
    except CpkitError as error:
        return NodeFacts(node.name, node.role, node.address, error=error.message, hint=error.hint)
    return NodeFacts(
        name=node.name,
        role=node.role,
        address=node.address,
        host=replace(report.host, duplicate_manifests=manifests.duplicates),
        certificates=parse_certificates(report.certificates),
        served=parse_served_certificates(report.served),
        clock=clock_offset(report.clock, sent, time.time()),
    )


def _ask_member(connection: Connection, reading: Reading) -> Answer:
    """Query the node's etcd member with the node's health check certificate. Its key stays in memory."""
    try:
        if reading.cluster.external_members:
            reading.record_ca(*read_files(connection, CLUSTER_CA[:1], timeout=reading.left).values())
            return Answer(MemberStatus())
        pems = credentials(connection, timeout=reading.left)
        reading.record_ca(pems.cluster)
        with member_client(connection, pems, timeout=CALL_TIMEOUT) as client:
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
    """Request /readyz once, trusting only the cluster's CA."""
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
    """Combine the members' responses. A member of any etcd cluster but the newest counts as failed.

    A restored cluster has a higher revision than the one it replaces, and a member that started empty has the lowest.
    The member list comes from a member with quorum if possible, because the others' lists may be stale.
    """
    responding = [answer for answer in answers.values() if answer.members]
    cluster = max(responding, key=lambda answer: answer.status.revision).status.cluster if responding else ""
    listed = [answer for answer in responding if answer.status.cluster == cluster]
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
    error = f"the member has etcd cluster ID {status.cluster}, but the other members have {cluster}"
    return MemberStatus(error=error, cluster=status.cluster, other_cluster=True)
