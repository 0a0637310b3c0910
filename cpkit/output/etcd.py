"""Format the etcd member list."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cpkit.etcd.client import MemberRow, MemberStatus
from cpkit.health.checks import Finding
from cpkit.health.quorum import leader, membership
from cpkit.output.tables import findings_table
from cpkit.snapshot.model import Snapshot

NOT_QUERIED = MemberStatus(error="not in the inventory")


def members_page(snapshot: Snapshot, findings: Sequence[Finding]) -> RenderableType:
    """Format the member list for a terminal. Members that are not in the inventory are highlighted."""
    table = Table(box=box.SIMPLE_HEAD, header_style="dim", pad_edge=False, show_edge=False, padding=(0, 1, 0, 0))
    for column in ("node", "member", "role", "peer URLs", "etcd", "storage", "quota"):
        table.add_column(column, overflow="fold")
    for row in snapshot.etcd.members:
        node = snapshot.member_node(row)
        status = snapshot.etcd.statuses.get(node, NOT_QUERIED)
        # etcd rejects writes once the database file reaches the quota, even if little of it is in use.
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
    rows = []
    for row in snapshot.etcd.members:
        node = snapshot.member_node(row)
        status = asdict(snapshot.etcd.statuses.get(node, NOT_QUERIED))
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
