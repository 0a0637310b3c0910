"""Tables and symbols that several commands share."""

from collections import Counter
from collections.abc import Sequence

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cpkit.health.checks import Finding, Level, group_findings
from cpkit.text import plural

MARKS: dict[Level, tuple[str, str]] = {
    "ok": ("●", "green"),
    "warn": ("▲", "yellow"),
    "fail": ("✗", "bold red"),
    "unknown": ("?", "magenta"),
}


def compact_table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, header_style="dim", pad_edge=False, show_edge=False, padding=(0, 1, 0, 0))
    for column in columns:
        table.add_column(column, no_wrap=True)
    return table


def findings_table(findings: Sequence[Finding], *, everything: bool) -> RenderableType:
    """List findings by urgency, with hints and totals. Passed checks are listed only with `everything`."""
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
        # Consecutive findings with the same hint show it once, after the last of them.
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


VERDICTS = {0: "healthy", 3: "not healthy", 4: "unknown"}

LINE_STYLES = {"+": "green", "-": "red", "@": "dim", "✗": "bold red", "?": "magenta", "▲": "yellow", "→": "dim"}


def line_style(line: str) -> str:
    if line and not line.startswith(" ") and line[0] not in LINE_STYLES:
        return "bold"
    return LINE_STYLES.get(line.strip()[:1], "")
