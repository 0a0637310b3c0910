"""Format cluster health as tables or JSON."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime

from rich import box
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from cpkit.health.certificates import days_left
from cpkit.health.checks import URGENCY, Finding, Level, exit_code
from cpkit.health.control_plane import ELECTED, holder, leases
from cpkit.health.gate import format_tolerance, stoppable_nodes
from cpkit.health.load_balancers import vip_holders
from cpkit.health.nodes import quantile
from cpkit.health.quorum import leader, membership
from cpkit.output.tables import MARKS, VERDICTS, compact_table, findings_table
from cpkit.snapshot.model import KubeNode, NodeFacts, Snapshot


def worst_level(findings: Iterable[Finding]) -> Level:
    """Return the worst level: fail, then unknown, then warn. Without findings, it is unknown."""
    levels = {finding.level for finding in findings}
    return next((level for level in URGENCY if level in levels), "unknown")


def findings_about(findings: Iterable[Finding], node: str, checks: tuple[str, ...]) -> list[Finding]:
    """Select a node's findings whose check IDs start with one of the prefixes."""
    return [finding for finding in findings if finding.node == node and finding.check.startswith(checks)]


def marked_cell(findings: Sequence[Finding], text: str) -> Text:
    """Format a table cell with the symbol of its worst finding."""
    level = worst_level(findings)
    mark, style = MARKS[level]
    return Text.assemble((mark, style), " ", (text, "" if level == "ok" else style))


MIB = 1 << 20
STATES = {"activating": "starting", "deactivating": "stopping", "inactive": "stopped"}  # systemd states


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
    """List the nodes that run Pods: the control plane and the workers."""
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
        known = not status.error
        table.add_row(
            Text(name, "bold"),
            Text(str(status.terms[-1]) if known and status.terms else "?"),
            Text(str(status.applied) if known else "?"),
            Text(str(max(0, top - status.applied)) if known else "?"),
            Text(f"{status.db_size / MIB:.1f} MiB" if known else "?"),
            Text(f"{status.db_in_use / status.db_size:.0%}" if known and status.db_size else "?"),
            Text(f"{p99 * 1000:.1f} ms" if p99 is not None else "?"),
            Text(f"{status.hash:08x}" if status.hash is not None else "?"),
            Text(status.version or "?"),
        )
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
    own = [finding for finding in both if finding.about in {"", name}]
    unit = node.host.units.get(name) if node.host else None
    if unit is None:
        return marked_cell(own, "unknown")
    if not unit.running:
        return marked_cell(own, STATES.get(unit.state, unit.state))
    return marked_cell(own, "leader" if elected.get(name) == node.name else "standby")


def _certificates(snapshot: Snapshot, node: NodeFacts) -> str:
    left = min((days_left(cert, snapshot.taken) for cert in node.certificates if not cert.error), default=None)
    return f"{int(left)} days" if left is not None else "none" if node.host else "unknown"


def _host(findings: Sequence[Finding], node: NodeFacts) -> Text:
    findings = findings_about(findings, node.name, ("node.",))
    level = worst_level(findings)
    if node.host is None:
        return marked_cell(findings, "unknown")
    if level != "ok":
        check = next(finding.check for finding in findings if finding.level == level)
        return marked_cell(findings, check.removeprefix("node."))
    return marked_cell(findings, f"{node.host.disk.free / node.host.disk.size:.0%} free" if node.host.disk else "up")


def health_page(snapshot: Snapshot, findings: Sequence[Finding], *, everything: bool = False) -> RenderableType:
    """Format the whole health report. With `everything`, also list the checks that passed."""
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
    available = probe is not None and probe.ok
    text.append(f"\nhttps://{plan.endpoint} {answer}", "dim" if available else "bold red")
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


SCHEMA = 1


def health_json(snapshot: Snapshot, findings: Sequence[Finding]) -> str:
    """Format the verdict, all findings, and the snapshot that they are based on."""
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
