"""Format preflight reports."""

from collections import defaultdict
from dataclasses import asdict
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cpkit.errors import Exit
from cpkit.health.preflight import CHECKS
from cpkit.health.preflight_report import PreflightReport
from cpkit.text import plural

# Least urgent first, because the last lines of the output are the most visible.
LEVEL_STYLES = {"ok": "green", "ignored": "dim", "warn": "yellow", "unknown": "bold magenta", "fail": "bold red"}
RESULTS = {Exit.OK: "ok", Exit.REFUSED: "failed", Exit.UNKNOWN: "unknown"}


def preflight_json(report: PreflightReport) -> dict[str, Any]:
    return {
        "cluster": report.cluster,
        "result": RESULTS[report.exit_code],
        "seconds": round(report.seconds, 2),
        "nodes": list(report.nodes),
        "findings": [asdict(finding) | {"ignored": finding.check in report.ignored} for finding in report.findings],
        "not_checked": _not_checked(report),
    }


def preflight_page(report: PreflightReport) -> RenderableType:
    """Format the report for a terminal: one line per passed check, then the problems."""
    table = Table.grid(padding=(0, 2))
    table.add_column(width=7, justify="right")
    table.add_column(no_wrap=True)
    passed = [finding for finding in report.findings if finding.level == "ok"]
    for name in CHECKS:
        texts = dict.fromkeys(finding.text for finding in passed if finding.check == name)
        if texts:
            table.add_row(Text("ok", "green"), name, Text(", ".join(texts), "dim", no_wrap=True, overflow="ellipsis"))
    alike: dict[tuple[str, str, str, str], list[str]] = defaultdict(list)
    for finding in report.findings:
        if finding.level != "ok":
            level: str = "ignored" if finding.check in report.ignored else finding.level
            alike[level, finding.check, finding.text, finding.hint].append(finding.node)
    for (level, check, text, hint), nodes in sorted(alike.items(), key=lambda item: [*LEVEL_STYLES].index(item[0][0])):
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
    totals = ", ".join(f"{len(findings)} {word}" for findings, word in counts if findings)
    if report.exit_code is Exit.OK:
        return Text(f"{totals}. Ready to bootstrap." if totals else "Ready to bootstrap.", "bold green")
    return Text(f"{totals}. {report.advice}", "bold red")
