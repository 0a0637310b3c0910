"""What surrounds every change: a run with its report, Ctrl-C handling, and the availability monitor."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass

from cpkit import ansible
from cpkit.availability import Availability, Monitor
from cpkit.change.components import component_on_node
from cpkit.change.passes import raft_term
from cpkit.change.plays import Plays
from cpkit.errors import CpkitError
from cpkit.inventory.cluster import Cluster
from cpkit.layout.model import COMPONENTS
from cpkit.runs.history import read_run
from cpkit.runs.report import PAGE, write_report
from cpkit.runs.run import RESUME, Listener, explain_interrupt, open_run
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot
from cpkit.waiting import timeouts_scaled


@contextmanager
def open_change(cluster: Cluster, operation: str, listener: Listener, *, hint: str = RESUME) -> Iterator[Plays]:
    """Open a run that changes a cluster, and write its HTML report at the end. `hint` is shown after Ctrl-C."""
    ansible.program()
    directory = None
    try:
        with (
            open_run(cluster.name, operation) as run,
            explain_interrupt(run, hint),
            timeouts_scaled(cluster.spec.cluster_timeout_scale),
        ):
            directory = run.directory
            yield Plays(cluster, run, listener)
    finally:
        record = read_run(directory) if directory else None
        if record and record.report:
            with suppress(CpkitError):  # `cpkit runs report` can write it later
                write_report(record, record.directory / PAGE)


@dataclass
class Monitored:
    """API availability and etcd leader elections during a change."""

    monitor: Monitor | None
    seen: Availability | None = None
    terms: int = 0  # etcd leader elections

    @property
    def availability(self) -> str:
        return str(self.seen or "")


@contextmanager
def monitored(plays: Plays, monitor: Monitor | None, before: Snapshot | None = None) -> Iterator[Monitored]:
    """Probe the API while the block runs, and report its availability even if the block fails.

    `monitor` is None if there is no API yet. With a `before` snapshot, versions and elections are reported too.
    """
    result = Monitored(monitor)
    try:
        yield result
    finally:
        result.seen = monitor.stop() if monitor else None
        plays.run.report(availability=asdict(result.seen) if result.seen else None)
        if before:
            after = collect(plays.cluster)
            result.terms = max(raft_term(after) - raft_term(before), 0)
            versions = {"before": _versions(before), "after": _versions(after)}
            plays.run.report(raft_terms_passed=result.terms, versions=versions)


def _versions(snapshot: Snapshot) -> dict[str, dict[str, str]]:
    nodes = [name for name, facts in snapshot.control_plane.items() if facts.host]
    return {node: {name: component_on_node(snapshot, node, name).running for name in COMPONENTS} for node in nodes}
