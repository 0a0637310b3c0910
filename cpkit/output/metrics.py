"""Format cluster health as Prometheus metrics."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from cpkit.errors import visible
from cpkit.health.checks import Finding, exit_code
from cpkit.health.control_plane import holder, leases
from cpkit.health.load_balancers import vip_holders
from cpkit.health.nodes import quantile
from cpkit.health.quorum import leader, membership
from cpkit.snapshot.model import Snapshot

LEVELS = {"ok": 0, "warn": 1, "fail": 2, "unknown": 3}
Sample = tuple[str, dict[str, str], float]
HELP = {
    "cpkit_healthy": "1 if the cluster is healthy, 0 if it is unhealthy or its health is unknown.",
    "cpkit_check_level": "Worst result of a check on a node: 0 ok, 1 warn, 2 fail, 3 unknown.",
    "cpkit_snapshot_timestamp_seconds": "Unix time at which the cluster's state was collected.",
    "cpkit_snapshot_duration_seconds": "Time taken to collect the cluster's state.",
    "cpkit_etcd_voters": "Number of voting etcd members.",
    "cpkit_etcd_voters_healthy": "Number of healthy voting etcd members.",
    "cpkit_etcd_fault_tolerance": "Number of additional etcd voters that can fail without losing quorum.",
    "cpkit_etcd_has_quorum": "1 if a majority of etcd voters is known to be healthy.",
    "cpkit_etcd_leader": "1 if the member is the etcd leader.",
    "cpkit_etcd_term": "Current Raft term of the etcd member.",
    "cpkit_etcd_applied_index": "Index of the last Raft entry that the etcd member applied.",
    "cpkit_etcd_db_size_bytes": "Size of the etcd member's database file.",
    "cpkit_etcd_db_in_use_bytes": "Bytes in use in the etcd member's database file.",
    "cpkit_etcd_db_quota_bytes": "Database size at which etcd rejects writes.",
    "cpkit_etcd_fsync_p99_seconds": "99th percentile of WAL fsync latency since etcd started.",
    "cpkit_api_ready": "1 if the API server is ready.",
    "cpkit_api_ready_seconds": "Response time of the API server's /readyz.",
    "cpkit_endpoint_ready": "1 if the API is ready through its endpoint.",
    "cpkit_endpoint_seconds": "Response time of /readyz through the API endpoint.",
    "cpkit_lease_age_seconds": "Time since the leader lease was last renewed.",
    "cpkit_vip_held": "1 if the load balancer holds the virtual IP.",
    "cpkit_balancer_server_up": "1 if the load balancer reports the API server as up.",
    "cpkit_certificate_not_after_seconds": "Unix time at which the certificate expires.",
    "cpkit_clock_offset_seconds": "How far the node's clock is ahead of the host that runs cpkit.",
    "cpkit_disk_free_ratio": "Fraction of free space on the file system that holds etcd's data directory.",
}


def health_metrics(snapshot: Snapshot, findings: Sequence[Finding]) -> str:
    """Format metrics for the node exporter's textfile collector. Unknown values are omitted, not zero."""
    parts = (_nodes, _etcd, _lb)
    samples = (*_cluster(snapshot, findings), *(sample for part in parts for sample in part(snapshot)))
    return format_metrics(snapshot.plan.cluster, samples, HELP)


def format_metrics(cluster: str, samples: Iterable[Sample], texts: Mapping[str, str]) -> str:
    """Format samples in the Prometheus text format, with the help text of each metric.

    Integers have no decimal point, because scripts rely on that. prometheus_client always writes one.
    """
    series: dict[str, list[str]] = {}
    for name, labels, value in samples:
        inside = ",".join(f'{key}="{_escape(text)}"' for key, text in {"cluster": cluster, **labels}.items())
        series.setdefault(name, []).append(f"{name}{{{inside}}} {value:.17g}")
    lines = []
    for name, rows in series.items():
        kind = "counter" if name.endswith("_total") else "gauge"
        lines += [f"# HELP {name} {texts[name]}", f"# TYPE {name} {kind}", *rows]
    return "\n".join(lines) + "\n"


def _escape(text: str) -> str:
    return visible(text).replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _cluster(snapshot: Snapshot, findings: Sequence[Finding]) -> Iterator[Sample]:
    members = membership(snapshot)
    yield "cpkit_healthy", {}, exit_code(findings) == 0
    yield "cpkit_snapshot_timestamp_seconds", {}, snapshot.taken
    yield "cpkit_snapshot_duration_seconds", {}, snapshot.seconds
    yield "cpkit_etcd_voters", {}, len(members.voters)
    yield "cpkit_etcd_voters_healthy", {}, len(members.healthy)
    yield "cpkit_etcd_fault_tolerance", {}, members.fault_tolerance
    yield "cpkit_etcd_has_quorum", {}, members.has_quorum
    worst: dict[tuple[str, str], int] = {}
    for finding in findings:
        key = finding.check, finding.node
        worst[key] = max(worst.get(key, 0), LEVELS[finding.level])
    for (check, node), level in worst.items():
        yield "cpkit_check_level", {"check": check, "node": node}, level
    if snapshot.endpoint:
        yield "cpkit_endpoint_ready", {}, snapshot.endpoint.ok
        yield "cpkit_endpoint_seconds", {}, snapshot.endpoint.seconds
    for name, lease in leases(snapshot).items():
        yield "cpkit_lease_age_seconds", {"lease": name, "node": holder(snapshot, lease)}, lease.age


def _nodes(snapshot: Snapshot) -> Iterator[Sample]:
    for name, node in snapshot.nodes.items():
        label = {"node": name}
        if node.clock:
            yield "cpkit_clock_offset_seconds", label, node.clock.offset
        if node.host and node.host.disk and node.host.disk.size:
            yield "cpkit_disk_free_ratio", label, node.host.disk.free / node.host.disk.size
        ready = node.host.probes.get("readyz") if node.host else None
        if ready:
            yield "cpkit_api_ready", label, ready.ok
            yield "cpkit_api_ready_seconds", label, ready.seconds
        for certificate in node.certificates:
            if not certificate.error:
                labels = {**label, "path": certificate.path, "serial": certificate.serial}
                yield "cpkit_certificate_not_after_seconds", labels, certificate.not_after


def _etcd(snapshot: Snapshot) -> Iterator[Sample]:
    for name, status in snapshot.etcd.statuses.items():
        host, label = snapshot.machine_of(name).host, {"node": name}
        p99 = quantile(host.fsync, 0.99) if host else None
        if p99 is not None:
            yield "cpkit_etcd_fsync_p99_seconds", label, p99
        if status.error:
            continue
        yield "cpkit_etcd_leader", label, name == leader(snapshot)
        yield "cpkit_etcd_term", label, status.terms[-1]
        yield "cpkit_etcd_applied_index", label, status.applied
        yield "cpkit_etcd_db_size_bytes", label, status.db_size
        yield "cpkit_etcd_db_in_use_bytes", label, status.db_in_use
        yield "cpkit_etcd_db_quota_bytes", label, status.quota or snapshot.plan.quota


def _lb(snapshot: Snapshot) -> Iterator[Sample]:
    for name, node in snapshot.load_balancers.items():
        if not node.host:
            continue
        yield "cpkit_vip_held", {"node": name}, name in vip_holders(snapshot)
        for server, backend in node.host.servers.items():
            yield "cpkit_balancer_server_up", {"node": name, "server": server}, backend.status.startswith("UP")
