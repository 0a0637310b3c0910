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
