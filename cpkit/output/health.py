"""Print the health of a cluster as tables, text, JSON or Prometheus metrics."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime

from rich import box
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from cpkit.errors import visible
from cpkit.health.certificates import days_left
from cpkit.health.checks import URGENCY, Finding, Level, exit_code, group_findings
from cpkit.health.control_plane import ELECTED, holder, leases
from cpkit.health.gate import format_tolerance, stoppable_nodes
from cpkit.health.load_balancers import vip_holders
from cpkit.health.nodes import quantile
from cpkit.health.quorum import leader, membership
from cpkit.snapshot.model import KubeNode, NodeFacts, Snapshot
from cpkit.text import plural

MARKS: dict[Level, tuple[str, str]] = {
    "ok": ("●", "green"),
    "warn": ("▲", "yellow"),
    "fail": ("✗", "bold red"),
    "unknown": ("?", "magenta"),
}


def worst_level(findings: Iterable[Finding]) -> Level:
    """The level of the whole: a failure beats an unknown, which beats a warning; nothing known is unknown."""
    levels = {finding.level for finding in findings}
    return next((level for level in URGENCY if level in levels), "unknown")


def findings_about(findings: Iterable[Finding], node: str, checks: tuple[str, ...]) -> list[Finding]:
    """The findings on a node by the checks that begin so."""
    return [finding for finding in findings if finding.node == node and finding.check.startswith(checks)]


def marked_cell(findings: Sequence[Finding], text: str) -> Text:
    """A cell: the mark of the worst finding behind it, and a word."""
    level = worst_level(findings)
    mark, style = MARKS[level]
    return Text.assemble((mark, style), " ", (text, "" if level == "ok" else style))


MIB = 1 << 20
STATES = {"activating": "starting", "deactivating": "stopping", "inactive": "stopped"}  # systemd's words, shorter


def control_plane_table(snapshot: Snapshot, findings: Sequence[Finding]) -> Table:
    table = compact_table("node", "etcd", "api server", "manager", "scheduler", "certs", "host")
    elected = {name: holder(snapshot, lease) for name, lease in leases(snapshot).items()}
    members = {
        name: marked_cell(findings_about(findings, name, ("etcd.",)), _member(snapshot, name))
        for name in snapshot.plan.members
    }
    for name, node in snapshot.control_plane.items():
        table.add_row(
            Text(name, "bold"),
            members.pop(name, Text("external", "dim")),
            marked_cell(findings_about(findings, name, ("api.",)), _api(node)),
            *(_controller(findings, node, component, elected) for component in ELECTED),
            marked_cell(findings_about(findings, name, ("certs.",)), _certificates(snapshot, node)),
            _host(findings, node),
        )
    for name, cell in members.items():
        table.add_row(Text(name, "bold"), cell)
    return table


def nodes_table(snapshot: Snapshot, findings: Sequence[Finding]) -> Table:
    """What runs Pods: every node of the control plane, and the workers."""
    table = compact_table("node", "status", "runtime", "dns", "certs", "kubelet")
    known = snapshot.kube_nodes or {}
    for name in dict.fromkeys((*snapshot.kubelets, *known)):
        node, facts = known.get(name), snapshot.nodes.get(name)
        dns = facts.host.dns if facts and facts.host else None
        table.add_row(
            Text(name, "bold"),
            marked_cell(findings_about(findings, name, ("kubelet.",)), _kube_node(node)),
            Text(node.runtime.replace("://", " ") if node else "?"),
            marked_cell(findings_about(findings, name, ("dns.",)), "ok" if dns == "" else "no reply"),
            marked_cell(findings_about(findings, name, ("certs.",)), _certificates(snapshot, facts) if facts else "?"),
            Text(node.version if node else "?"),
        )
    return table


def _kube_node(node: KubeNode | None) -> str:
    if node is None:
        return "unknown"
    return "not ready" if not node.ready else "cordoned" if node.cordoned else "ready"


def balancers_table(snapshot: Snapshot, findings: Sequence[Finding]) -> Table:
    table = compact_table("load balancer", "services", "servers up", "endpoint")
    holders = vip_holders(snapshot)
    for name, node in snapshot.load_balancers.items():
        servers = node.host.servers if node.host else {}
        up = sum(server.status.startswith("UP") for server in servers.values())
        role = f"holds {snapshot.plan.endpoint_host}" if name in holders else "standby"
        table.add_row(
            Text(name, "bold"),
            _host(findings, node),
            Text(f"{up} of {len(servers)}" if servers else "?", "" if servers and up == len(servers) else "bold red"),
            Text(role if node.host else "?", "magenta" if not node.host else "bold" if name in holders else "dim"),
        )
    return table


def etcd_table(snapshot: Snapshot) -> Table:
    table = compact_table("etcd", "term", "applied", "behind", "database", "in use", "fsync p99", "hash", "version")
    statuses = snapshot.etcd.statuses
    top = max((status.index for status in statuses.values()), default=0)
    for name, status in statuses.items():
        host = snapshot.machine_of(name).host
        p99 = quantile(host.fsync, 0.99) if host else None
        told = not status.error
        table.add_row(
            Text(name, "bold"),
            Text(str(status.terms[-1]) if told and status.terms else "?"),
            Text(str(status.applied) if told else "?"),
            Text(str(max(0, top - status.applied)) if told else "?"),
            Text(f"{status.db_size / MIB:.1f} MiB" if told else "?"),
            Text(f"{status.db_in_use / status.db_size:.0%}" if told and status.db_size else "?"),
            Text(f"{p99 * 1000:.1f} ms" if p99 is not None else "?"),
            Text(f"{status.hash:08x}" if status.hash is not None else "?"),
            Text(status.version or "?"),
        )
    return table


def compact_table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, header_style="dim", pad_edge=False, show_edge=False, padding=(0, 1, 0, 0))
    for column in columns:
        table.add_column(column, no_wrap=True)
    return table


def _member(snapshot: Snapshot, name: str) -> str:
    host, status = snapshot.machine_of(name).host, snapshot.etcd.status(name)
    unit = host.units.get("etcd") if host else None
    if unit and not unit.running:
        return STATES.get(unit.state, unit.state)
    if status.error:
        return "unknown"
    if status.learner:
        return "learner"
    if not status.leader:
        return "no leader"
    return "leader" if leader(snapshot) == name else "follower"


def _api(node: NodeFacts) -> str:
    ready = node.host.probes.get("readyz") if node.host else None
    if ready and ready.ok:
        return f"ready {ready.seconds * 1000:.0f} ms"
    return "not ready" if node.host else "unknown"


def _controller(findings: Sequence[Finding], node: NodeFacts, name: str, elected: dict[str, str]) -> Text:
    both = findings_about(findings, node.name, ("controllers.",))
    mine = [finding for finding in both if finding.about in {"", name}]
    unit = node.host.units.get(name) if node.host else None
    if unit is None:
        return marked_cell(mine, "unknown")
    if not unit.running:
        return marked_cell(mine, STATES.get(unit.state, unit.state))
    return marked_cell(mine, "leader" if elected.get(name) == node.name else "standby")


def _certificates(snapshot: Snapshot, node: NodeFacts) -> str:
    left = min((days_left(each, snapshot.taken) for each in node.certificates if not each.error), default=None)
    return f"{int(left)} days" if left is not None else "none" if node.host else "unknown"


def _host(findings: Sequence[Finding], node: NodeFacts) -> Text:
    findings = findings_about(findings, node.name, ("node.",))
    level = worst_level(findings)
    if node.host is None:
        return marked_cell(findings, "unknown")
    if level != "ok":
        return marked_cell(findings, next(each.check for each in findings if each.level == level).removeprefix("node."))
    return marked_cell(findings, f"{node.host.disk.free / node.host.disk.size:.0%} free" if node.host.disk else "up")


def health_page(snapshot: Snapshot, findings: Sequence[Finding], *, everything: bool = False) -> RenderableType:
    """Draw the whole page; `everything` lists what is well, too."""
    tables = [control_plane_table(snapshot, findings)]
    tables += [balancers_table(snapshot, findings)] if snapshot.load_balancers else []
    tables += [nodes_table(snapshot, findings)] if snapshot.kubelets or snapshot.kube_nodes else []
    tables.append(etcd_table(snapshot))
    spaced = [Padding(table, (1, 0, 0, 0)) for table in tables]
    listed = findings_table(findings, everything=everything)
    return Padding(Group(_headline(snapshot, findings), *spaced, Text(), listed), (0, 1))


def _headline(snapshot: Snapshot, findings: Sequence[Finding]) -> Panel:
    plan, probe = snapshot.plan, snapshot.endpoint
    level = worst_level(findings)
    word = {"ok": "HEALTHY", "warn": "HEALTHY", "fail": "NOT HEALTHY", "unknown": "UNKNOWN"}[level]
    mark, style = MARKS["ok" if level == "warn" else level]
    text = Text.assemble((f"{mark} {word}", f"bold {style}"), " ", format_tolerance(snapshot))
    if level in {"fail", "unknown"}:
        reason = next((finding for finding in findings if finding.level == level), None)
        text.append(f"\n{reason.node or 'cluster'}: {reason.text}" if reason else "", style)
    answer = "was not checked" if probe is None else f"responded in {probe.seconds * 1000:.0f} ms"
    if probe and not probe.ok:
        answer = f"is unavailable: {probe.error or f'HTTP {probe.status}'}"
    well = probe is not None and probe.ok
    text.append(f"\nhttps://{plan.endpoint_host}:{plan.endpoint_port} {answer}", "dim" if well else "bold red")
    at = datetime.fromtimestamp(snapshot.taken).astimezone().strftime("%H:%M:%S")
    return Panel(
        text,
        title=Text.assemble((plan.cluster, "bold"), f"  Kubernetes {plan.kubernetes}  etcd {plan.etcd}"),
        title_align="left",
        subtitle=f"{at}, checked in {snapshot.seconds:.1f} s",
        subtitle_align="right",
        border_style=style,
        box=box.ROUNDED,
    )


def findings_table(findings: Sequence[Finding], *, everything: bool) -> RenderableType:
    """Findings by urgency with their advice, and their number; those that are well only on demand."""
    shown = [finding for finding in findings if everything or finding.level != "ok"]
    total = _totals(findings)
    table = Table(box=None, show_header=False, pad_edge=False, padding=(0, 1, 0, 0))
    for column in range(3):
        table.add_column(no_wrap=True, max_width=(1, 14, 20)[column])
    table.add_column(overflow="fold")
    groups = group_findings(shown)
    followers = [*groups[1:], *([[]] if groups else [])]
    for group, following in zip(groups, followers, strict=True):
        first = group[0]
        mark, style = MARKS[first.level]
        text = Text(first.text)
        # The same advice for several findings is given once, under the last.
        if first.hint and not (following and following[0].hint == first.hint):
            text.append(f"\n→ {first.hint}", "dim")
        nodes = list(dict.fromkeys(finding.node or "cluster" for finding in group))
        checks = list(dict.fromkeys(finding.check for finding in group))
        what = checks[0] if len(checks) == 1 else f"{len(checks)} checks"
        where = " ".join(nodes) if len(nodes) <= 3 else f"{len(nodes)} nodes"
        table.add_row(Text(mark, style), Text(where, "bold"), Text(what, "dim"), text)
    return Group(table, Text(), total) if shown else total


def _totals(findings: Sequence[Finding]) -> Text:
    """Count the findings by level, for example `150 passed, 3 warnings`."""
    counts = Counter(finding.level for finding in findings)
    words: dict[Level, str] = {
        "ok": "passed",
        "warn": plural("warning", counts["warn"]),
        "fail": "failed",
        "unknown": "unknown",
    }
    parts = [Text(f"{counts[level]} {word}", MARKS[level][1]) for level, word in words.items() if counts[level]]
    return Text(", ").join(parts) if parts else Text("no findings", "dim")


SCHEMA = 1
VERDICTS = {0: "healthy", 3: "not healthy", 4: "unknown"}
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


def health_json(snapshot: Snapshot, findings: Sequence[Finding]) -> str:
    """The verdict, every finding and the snapshot it was judged by."""
    members = membership(snapshot)
    document = {
        "schema": SCHEMA,
        "cluster": snapshot.plan.cluster,
        "verdict": VERDICTS[exit_code(findings)],
        "taken": datetime.fromtimestamp(snapshot.taken, UTC).isoformat(timespec="seconds"),
        "seconds": round(snapshot.seconds, 3),
        "etcd": {
            "summary": format_tolerance(snapshot),
            "quorum": members.has_quorum,
            "fault_tolerance": members.fault_tolerance,
            "leader": members.leader,
            "may_stop": list(stoppable_nodes(snapshot)),
        },
        "findings": [asdict(finding) for finding in findings],
        "snapshot": asdict(snapshot),
    }
    return json.dumps(document, indent=2)


def health_metrics(snapshot: Snapshot, findings: Sequence[Finding]) -> str:
    """Metrics for a node exporter's text directory; what is unknown is absent, not zero."""
    parts = (_nodes, _etcd, _lb)
    samples = (*_cluster(snapshot, findings), *(sample for part in parts for sample in part(snapshot)))
    return format_metrics(snapshot.plan.cluster, samples, HELP)


def format_metrics(cluster: str, samples: Iterable[Sample], texts: Mapping[str, str]) -> str:
    """Samples as Prometheus reads them, with the help texts of their names.

    Whole numbers have no fraction, which scripts rely on and prometheus_client always writes.
    """
    found: dict[str, list[str]] = {}
    for name, labels, value in samples:
        inside = ",".join(f'{key}="{_escape(text)}"' for key, text in {"cluster": cluster, **labels}.items())
        found.setdefault(name, []).append(f"{name}{{{inside}}} {value:.17g}")
    lines = []
    for name, rows in found.items():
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
        for server, seen in node.host.servers.items():
            yield "cpkit_balancer_server_up", {"node": name, "server": server}, seen.status.startswith("UP")
