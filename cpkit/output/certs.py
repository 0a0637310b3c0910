"""Format certificates as a table or JSON."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cpkit.health.certificates import Credential, credentials, first_to_expire, format_days
from cpkit.health.checks import Finding, exit_code
from cpkit.output.tables import MARKS, VERDICTS, compact_table, findings_table
from cpkit.snapshot.model import Snapshot

TITLES = {
    "leaf": "Certificates",
    "kubeconfig": "Kubeconfigs",
    "ca": "CAs",
    "key": "Keys",
    "memory": "In memory",
    "unknown": "Unknown",
}


USERS_WIDTH = 96  # terminal width needed for the "used by" column


def certs_page(snapshot: Snapshot, findings: Sequence[Finding], *, width: int, wide: bool = False) -> RenderableType:
    """Format the certificates and findings for a terminal that is `width` columns wide."""
    items = credentials(snapshot)
    head = Text.assemble((snapshot.plan.cluster, "bold"), f": {len(items)} certificates and keys")
    if (first := first_to_expire(items)) is not None:
        head.append(f"; {first.name} on {first.node} expires first: {_expires(first)}")
    table = _wide(items) if wide else _grouped(items, users=width >= USERS_WIDTH)
    return Group(head, Text(), table, Text(), findings_table(findings, everything=False))


def _grouped(items: Iterable[Credential], *, users: bool) -> Table:
    table = compact_table("", "name", "nodes", "expires in", "in use", *(["used by"] if users else []))
    if users:
        table.columns[-1].no_wrap, table.columns[-1].ratio = False, 1
    groups: dict[tuple[str, ...], list[Credential]] = {}
    for item in items:
        mark = item.fingerprint if item.kind == "key" else ""
        state = (item.level, _expires(item), item.signed_by, mark, item.key, item.served, item.accepted, item.error)
        groups.setdefault((item.kind, item.name, *state), []).append(item)
    kind = ""
    for (group_kind, *_), group in groups.items():
        if group_kind != kind:
            kind = group_kind
            table.add_row("", Text(TITLES[kind], "dim"))
        first = group[0]
        nodes = [item.node for item in group]
        table.add_row(
            Text(*MARKS[first.level]),
            first.name,
            " ".join(nodes) if len(nodes) <= 3 else f"{len(nodes)} nodes",
            _left(first),
            _use(first),
            *([_used_by(first)] if users else []),
        )
    return table


def _wide(items: Iterable[Credential]) -> Table:
    table = compact_table(
        "", "node", "name", "expires in", "subject", "issuer", "names", "serial", "key", "in use", "used by"
    )
    for item in items:
        table.add_row(
            Text(*MARKS[item.level]),
            item.node,
            item.name,
            _left(item),
            item.subject or item.fingerprint,
            item.issuer,
            Text(" ".join(item.sans)),
            item.serial,
            item.key,
            _use(item),
            _used_by(item),
        )
    for column in table.columns[4:]:
        column.overflow, column.no_wrap = "fold", False
    return table


def _expires(item: Credential) -> str:
    if item.days_left is None:
        return ""
    return f"{format_days(item.days_left)} ago" if item.days_left < 0 else format_days(item.days_left)


def _left(item: Credential) -> Text:
    return Text(_expires(item), MARKS[item.level][1] if item.level in {"warn", "fail"} else "")


def _use(item: Credential) -> Text:
    """Show where a certificate is served, and whether it is accepted."""
    words = {"yes": "", "no": "not ", "unknown": "? "}
    parts = [f"{words[item.served]}served {' '.join(item.ports)}"] if item.served else []
    parts += [f"{words[item.accepted]}accepted"] if item.accepted and item.served != "unknown" else []
    bad = "no" in {item.served, item.accepted}
    return Text(", ".join(parts), MARKS["fail"][1] if bad else "")


def _used_by(item: Credential) -> Text:
    if item.error:
        return Text(item.error, MARKS[item.level][1])
    if item.key in {"mismatch", "unreadable"} or (item.key == "absent" and item.kind != "ca"):
        return Text(f"private key: {item.key}", MARKS["fail"][1])
    if item.foreign:
        return Text(f"signed by {item.signed_by or 'an unknown CA'}", MARKS["fail"][1])
    return Text(f"{item.used_by}; {item.fingerprint[:8]}" if item.kind == "key" else item.used_by, "dim")


def certs_json(snapshot: Snapshot, findings: Sequence[Finding]) -> str:
    document = {
        "schema": 1,
        "cluster": snapshot.plan.cluster,
        "verdict": VERDICTS[exit_code(findings)],
        "taken": datetime.fromtimestamp(snapshot.taken, UTC).isoformat(timespec="seconds"),
        "credentials": [asdict(item) | {"level": item.level} for item in credentials(snapshot)],
        "findings": [asdict(finding) for finding in findings],
    }
    return json.dumps(document, indent=2)
