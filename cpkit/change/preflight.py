"""Run the preflight checks."""

from collections.abc import Collection, Iterable

from cpkit.errors import Refused, Unreachable
from cpkit.health.checks import Finding
from cpkit.health.preflight_report import run_preflight
from cpkit.inventory.cluster import Cluster
from cpkit.runs.run import Listener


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
    """Run preflight, show what it found, and refuse machines that fail; with `nodes`, only those are judged."""
    report = run_preflight(cluster, ignore=ignore, quick=quick, progress=listener.status)
    found = [each for each in (*report.warned, *report.unknown, *report.failed) if not nodes or each.node in nodes]
    say_findings(found, listener)
    if blocking := [finding for finding in found if finding.blocks]:
        kind = Refused if any(finding.level == "fail" for finding in blocking) else Unreachable
        raise kind(
            f"preflight found {len(blocking)} {'problem' if len(blocking) == 1 else 'problems'}; nothing was changed",
            hint=report.advice,
        )
