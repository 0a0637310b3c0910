"""Run the preflight checks."""

import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from cpkit.errors import Exit, Refused, Unreachable, require_known
from cpkit.health.checks import Finding, exit_code
from cpkit.health.preflight import FREE, IGNORABLE, judge_preflight
from cpkit.inventory.cluster import Cluster
from cpkit.run import Listener
from cpkit.snapshot.preflight import collect_preflight


@dataclass(frozen=True)
class PreflightReport:
    """What preflight found; findings of ignored checks are kept, but do not count."""

    cluster: str
    nodes: tuple[str, ...]
    findings: tuple[Finding, ...]
    ignored: frozenset[str] = field(default_factory=frozenset)
    seconds: float = 0.0

    @property
    def counted(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.findings if finding.check not in self.ignored)

    @property
    def failed(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.counted if finding.level == "fail")

    @property
    def unknown(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.counted if finding.level == "unknown")

    @property
    def warned(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.counted if finding.level == "warn")

    @property
    def exit_code(self) -> Exit:
        return exit_code(self.counted)

    @property
    def advice(self) -> str:
        """What to do when a check failed."""
        if any(finding.check == FREE for finding in self.failed):
            return "A machine of another cluster cannot be used, and no option changes that."
        return "Fix these first, or pass --ignore CHECK."


def run_preflight(
    cluster: Cluster,
    *,
    ignore: frozenset[str] = frozenset(),
    quick: bool = False,
    progress: Callable[[str], None] = lambda _: None,
) -> PreflightReport:
    """Run every check on every node; `quick` skips measurements, for a cluster that is running."""
    require_known(ignore, IGNORABLE, "a preflight check that can be ignored")
    start = time.monotonic()
    snapshot = collect_preflight(cluster, quick=quick, progress=progress)
    names = tuple(node.name for node in cluster.nodes)
    return PreflightReport(cluster.name, names, judge_preflight(snapshot), ignore, time.monotonic() - start)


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
