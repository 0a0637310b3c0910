"""Print certificates as a table or JSON."""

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


USERS_WIDTH = 96  # columns that the table needs to show who uses what


def certs_page(snapshot: Snapshot, findings: Sequence[Finding], *, width: int, wide: bool = False) -> RenderableType:
    """The list and the findings, for a terminal of `width` columns."""
    found = credentials(snapshot)
    head = Text.assemble((snapshot.plan.cluster, "bold"), f": {len(found)} certificates and keys")
    if (first := first_to_expire(found)) is not None:
        head.append(f"; {first.name} on {first.node} expires first: {_expires(first)}")
    table = _wide(found) if wide else _grouped(found, users=width >= USERS_WIDTH)
    return Group(head, Text(), table, Text(), findings_table(findings, everything=False))


def _grouped(found: Iterable[Credential], *, users: bool) -> Table:
    table = compact_table("", "name", "nodes", "expires in", "in use", *(["used by"] if users else []))
    if users:
        table.columns[-1].no_wrap, table.columns[-1].ratio = False, 1
    groups: dict[tuple[str, ...], list[Credential]] = {}
    for each in found:
        mark = each.fingerprint if each.kind == "key" else ""
        state = (each.level, _expires(each), each.signed_by, mark, each.key, each.served, each.accepted, each.error)
        groups.setdefault((each.kind, each.name, *state), []).append(each)
    kind = ""
    for (now, *_), group in groups.items():
        if now != kind:
            kind = now
            table.add_row("", Text(TITLES[kind], "dim"))
        first = group[0]
        nodes = [each.node for each in group]
        table.add_row(
            Text(*MARKS[first.level]),
            first.name,
            " ".join(nodes) if len(nodes) <= 3 else f"{len(nodes)} nodes",
            _left(first),
            _use(first),
            *([_used_by(first)] if users else []),
        )
    return table


def _wide(found: Iterable[Credential]) -> Table:
    table = compact_table(
        "", "node", "name", "expires in", "subject", "issuer", "names", "serial", "key", "in use", "used by"
    )
    for each in found:
        table.add_row(
            Text(*MARKS[each.level]),
            each.node,
            each.name,
            _left(each),
            each.subject or each.fingerprint,
            each.issuer,
            Text(" ".join(each.sans)),
            each.serial,
            each.key,
            _use(each),
            _used_by(each),
        )
    for column in table.columns[4:]:
        column.overflow, column.no_wrap = "fold", False
    return table


def _expires(each: Credential) -> str:
    if each.days_left is None:
        return ""
    return f"{format_days(each.days_left)} ago" if each.days_left < 0 else format_days(each.days_left)


def _left(each: Credential) -> Text:
    return Text(_expires(each), MARKS[each.level][1] if each.level in {"warn", "fail"} else "")


def _use(each: Credential) -> Text:
    """Where it is served, and whether it is accepted."""
    words = {"yes": "", "no": "not ", "unknown": "? "}
    parts = [f"{words[each.served]}served {' '.join(each.ports)}"] if each.served else []
    parts += [f"{words[each.accepted]}accepted"] if each.accepted and each.served != "unknown" else []
    bad = "no" in {each.served, each.accepted}
    return Text(", ".join(parts), MARKS["fail"][1] if bad else "")


def _used_by(each: Credential) -> Text:
    if each.error:
        return Text(each.error, MARKS[each.level][1])
    if each.key in {"mismatch", "unreadable"} or (each.key == "absent" and each.kind != "ca"):
        return Text(f"its key: {each.key}", MARKS["fail"][1])
    if each.foreign:
        return Text(f"signed by {each.signed_by or 'an unknown CA'}", MARKS["fail"][1])
    return Text(f"{each.used_by}; {each.fingerprint[:8]}" if each.kind == "key" else each.used_by, "dim")


def certs_json(snapshot: Snapshot, findings: Sequence[Finding]) -> str:
    document = {
        "schema": 1,
        "cluster": snapshot.plan.cluster,
        "verdict": VERDICTS[exit_code(findings)],
        "taken": datetime.fromtimestamp(snapshot.taken, UTC).isoformat(timespec="seconds"),
        "credentials": [asdict(each) | {"level": each.level} for each in credentials(snapshot)],
        "findings": [asdict(finding) for finding in findings],
    }
    return json.dumps(document, indent=2)
