"""Run the preflight checks and summarize their findings."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from cpkit.errors import Exit, require_known
from cpkit.health.checks import Finding, exit_code
from cpkit.health.preflight import FREE, IGNORABLE, judge_preflight
from cpkit.inventory.cluster import Cluster
from cpkit.snapshot.preflight import collect_preflight


@dataclass(frozen=True)
class PreflightReport:
    """The preflight findings. Those of ignored checks are listed but do not affect the result."""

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
        """What to do about failed checks."""
        if any(finding.check == FREE for finding in self.failed):
            return "A host that belongs to another cluster cannot be used. This check cannot be ignored."
        return "Fix these first, or pass --ignore CHECK."


def run_preflight(
    cluster: Cluster,
    *,
    ignore: frozenset[str] = frozenset(),
    quick: bool = False,
    progress: Callable[[str], None] = lambda _: None,
) -> PreflightReport:
    """Run every check on every host. `quick` skips the disk and port measurements, for a running cluster."""
    require_known(ignore, IGNORABLE, "a preflight check that can be ignored")
    start = time.monotonic()
    snapshot = collect_preflight(cluster, quick=quick, progress=progress)
    names = tuple(node.name for node in cluster.nodes)
    return PreflightReport(cluster.name, names, judge_preflight(snapshot), ignore, time.monotonic() - start)
