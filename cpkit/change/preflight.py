"""Require the preflight checks to pass before a change."""

from collections.abc import Collection, Iterable

from cpkit.errors import Refused, Unreachable
from cpkit.health.checks import Finding
from cpkit.health.preflight_report import run_preflight
from cpkit.inventory.cluster import Cluster
from cpkit.runs.run import Listener
from cpkit.text import counted


def say_findings(findings: Iterable[Finding], listener: Listener) -> None:
    for finding in findings:
        where = f"{finding.node}: " if finding.node else ""
        listener.say(f"{finding.level:7} {finding.check}  {where}{finding.text}")
        if finding.hint:
            listener.say(f"        {finding.hint}")


def require_preflight(
    cluster: Cluster,
    listener: Listener,
    *,
    ignore: frozenset[str] = frozenset(),
    quick: bool = False,
    nodes: Collection[str] = (),
) -> None:
    """Run preflight, print its findings, and refuse hosts that fail. With `nodes`, consider only those."""
    report = run_preflight(cluster, ignore=ignore, quick=quick, progress=listener.status)
    problems = (*report.warned, *report.unknown, *report.failed)
    findings = [finding for finding in problems if not nodes or finding.node in nodes]
    say_findings(findings, listener)
    if blocking := [finding for finding in findings if finding.blocks]:
        kind = Refused if any(finding.level == "fail" for finding in blocking) else Unreachable
        raise kind(f"preflight found {counted(len(blocking), 'problem')}; nothing was changed", hint=report.advice)
