"""Print plans and check results: preflight, drift, upgrade, etcd."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cpkit.change.components import COMPONENTS, Target, format_version
from cpkit.errors import Exit
from cpkit.etcd.client import MemberRow, MemberStatus
from cpkit.health.checks import Finding
from cpkit.health.preflight import CHECKS
from cpkit.health.preflight_report import PreflightReport
from cpkit.health.quorum import leader, membership
from cpkit.operations.reconfigure import DriftPlan, format_diffs, format_drift
from cpkit.operations.upgrade.plan import ComponentChange, UpgradePlan, format_upgrade_plan
from cpkit.output.health import findings_table
from cpkit.snapshot.model import Snapshot
from cpkit.text import plural

LINE_STYLES = {"+": "green", "-": "red", "@": "dim", "✗": "bold red", "?": "magenta", "▲": "yellow", "→": "dim"}


def drift_page(found: DriftPlan) -> RenderableType:
    """The plan, its differences coloured."""
    head, *rest = format_drift(found)
    style = "bold red" if found.refusals else "bold yellow" if found.drifted else "bold green"
    return Group(Text(head, style), *(Text(line, _style(line)) for line in rest))


def drift_json(found: DriftPlan) -> dict[str, Any]:
    """The same for programs; differences are lines as a person reads them."""
    changes = [
        {
            "node": each.node,
            "component": each.component,
            "action": each.action,
            "paths": list(each.paths),
            "why": each.why,
            "diff": list(format_diffs(each)),
        }
        for each in found.changes
    ]
    return {
        "cluster": found.cluster,
        "drift": found.drifted,
        "changes": changes,
        "rounds": [asdict(each) for each in found.rounds],
        "left": list(found.left),
        "refusals": [asdict(each) for each in found.refusals],
    }


def _style(line: str) -> str:
    if line and not line.startswith(" ") and line[0] not in LINE_STYLES:
        return "bold"
    return LINE_STYLES.get(line.strip()[:1], "")


def upgrade_page(plan: UpgradePlan) -> RenderableType:
    """The plan for people: each component's versions, then the order and what forbids it."""
    head, *rest = format_upgrade_plan(plan)
    table = Table("node", *COMPONENTS, box=box.SIMPLE_HEAD, header_style="dim", pad_edge=False)
    for node in dict.fromkeys(change.node for change in plan.changes):
        table.add_row(Text(node, "bold"), *(_version_cell(each) for each in plan.changes if each.node == node))
    title = Text(head, "bold red" if plan.refusals else "bold yellow" if plan.budgets else "bold green")
    return Group(title, table, *(Text(line, _style(line)) for line in rest if line))


def _version_cell(change: ComponentChange) -> Text:
    running = format_version(change.running or "?", change.emulates)
    if change.done:
        return Text(running, "green")
    return Text.assemble(running, " → ", (format_version(change.target, change.will_emulate), "bold"))


def upgrade_json(plan: UpgradePlan) -> dict[str, Any]:
    """The plan for programs."""
    return {
        "cluster": plan.cluster,
        "target": _target_json(plan.target),
        "begun": plan.begun,
        "changes": [asdict(change) for change in plan.changes],
        "rounds": [asdict(each) for each in plan.rounds],
        "kubelets": list(plan.kubelets),
        "budgets": [asdict(budget) for budget in plan.budgets],
        "left": list(plan.left),
        "then": [_target_json(target) for target in plan.then],
        "remarks": list(plan.remarks),
        "refusals": [asdict(refusal) for refusal in plan.refusals],
    }


def _target_json(target: Target) -> dict[str, str]:
    return {"kubernetes": str(target.kubernetes), "emulates": target.emulates, "etcd": str(target.etcd)}


# The least urgent first: what stands last is read first.
LEVEL_STYLES = {"ok": "green", "ignored": "dim", "warn": "yellow", "unknown": "bold magenta", "fail": "bold red"}
RESULTS = {Exit.OK: "ok", Exit.REFUSED: "failed", Exit.UNKNOWN: "unknown"}


def preflight_json(report: PreflightReport) -> dict[str, Any]:
    """The report for programs."""
    return {
        "cluster": report.cluster,
        "result": RESULTS[report.exit_code],
        "seconds": round(report.seconds, 2),
        "nodes": list(report.nodes),
        "findings": [asdict(finding) | {"ignored": finding.check in report.ignored} for finding in report.findings],
        "not_checked": _not_checked(report),
    }


def preflight_page(report: PreflightReport) -> RenderableType:
    """The report for people: a line for each check that passed, then the problems."""
    table = Table.grid(padding=(0, 2))
    table.add_column(width=7, justify="right")
    table.add_column(no_wrap=True)
    for name in CHECKS:
        texts = dict.fromkeys(each.text for each in report.findings if each.check == name and each.level == "ok")
        if texts:
            table.add_row(Text("ok", "green"), name, Text(", ".join(texts), "dim", no_wrap=True, overflow="ellipsis"))
    alike: dict[tuple[str, str, str, str], list[str]] = defaultdict(list)
    for each in report.findings:
        if each.level != "ok":
            level: str = "ignored" if each.check in report.ignored else each.level
            alike[level, each.check, each.text, each.hint].append(each.node)
    for (level, check, text, hint), nodes in sorted(alike.items(), key=lambda each: [*LEVEL_STYLES].index(each[0][0])):
        where = ", ".join(filter(None, nodes))
        problem = Text("" if where in text else f"{where}: ", "bold").append(text, "not bold")
        if hint:
            problem.append(f"\n{hint}", "not bold cyan")
        table.add_row(Text(level.upper() if level == "fail" else level, LEVEL_STYLES[level]), check, problem)
    title = Text(f"Preflight of {report.cluster}: {len(report.nodes)} nodes, {report.seconds:.1f} s\n")
    skipped = _not_checked(report)
    return Group(title, table, f"\nNot checked: {', '.join(skipped)}" if skipped else "", _preflight_summary(report))


def _not_checked(report: PreflightReport) -> list[str]:
    return [name for name in CHECKS if not any(finding.check == name for finding in report.findings)]


def _preflight_summary(report: PreflightReport) -> Text:
    warnings = plural("warning", len(report.warned))
    counts = ((report.failed, "failed"), (report.unknown, "unknown"), (report.warned, warnings))
    found = ", ".join(f"{len(findings)} {word}" for findings, word in counts if findings)
    if report.exit_code is Exit.OK:
        return Text(f"{found}. Ready to bootstrap." if found else "Ready to bootstrap.", "bold green")
    return Text(f"{found}. {report.advice}", "bold red")


NOT_ASKED = MemberStatus(error="not in the inventory")


def members_page(snapshot: Snapshot, findings: Sequence[Finding]) -> RenderableType:
    """The member list: who votes, who leads, what each stores, and who is not in the inventory."""
    table = Table(box=box.SIMPLE_HEAD, header_style="dim", pad_edge=False, show_edge=False, padding=(0, 1, 0, 0))
    for column in ("node", "member", "role", "peer URLs", "etcd", "storage", "quota"):
        table.add_column(column, overflow="fold")
    for row in snapshot.etcd.members:
        node = snapshot.member_node(row)
        status = snapshot.etcd.statuses.get(node, NOT_ASKED)
        # etcd refuses writes once the file has the quota's size, however little of it is in use.
        used = status.db_size / (status.quota or snapshot.plan.quota)
        table.add_row(
            Text(node or row.name or "not started", "bold" if node else "bold red"),
            row.id,
            _role(snapshot, row, node),
            " ".join(row.peer_urls),
            status.version or "?",
            status.storage_version or "?",
            "?" if status.error else f"{used:.0%}",
        )
    return Group(table, Text(), Text(membership(snapshot).words()), findings_table(findings, everything=False))


def members_json(snapshot: Snapshot, findings: Sequence[Finding]) -> dict[str, Any]:
    """The member list, for programs."""
    rows = []
    for row in snapshot.etcd.members:
        node = snapshot.member_node(row)
        status = asdict(snapshot.etcd.statuses.get(node, NOT_ASKED))
        rows.append(asdict(row) | {"node": node, "role": _role(snapshot, row, node), "status": status})
    return {
        "schema": 1,
        "cluster": snapshot.plan.cluster,
        "leader": leader(snapshot),
        "summary": membership(snapshot).words(),
        "findings": [asdict(finding) for finding in findings if finding.level != "ok"],
        "members": rows,
    }


def _role(snapshot: Snapshot, row: MemberRow, node: str) -> str:
    if row.learner:
        return "learner"
    return "leader" if leader(snapshot) in {node, row.name} - {""} else "voter"
