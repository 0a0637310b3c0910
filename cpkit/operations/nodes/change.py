"""The shared frame of a run that adds, removes, or replaces nodes."""

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from cpkit.change.drain import budget_warnings, drain
from cpkit.change.frame import monitored, open_change
from cpkit.change.kubelets import drainable
from cpkit.change.plays import Plays
from cpkit.change.preflight import require_preflight
from cpkit.change.workloads import ClosedBudget
from cpkit.errors import CpkitError, UsageError
from cpkit.health.checks import Finding, raise_blocking, wait_until_healthy
from cpkit.health.gate import format_tolerance
from cpkit.health.quorum import MembershipStage, format_stages, warn_if_even
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.edit import write_hosts
from cpkit.kube import monitor_api
from cpkit.operations.nodes.state import collect_with_retries
from cpkit.runs.cluster_lock import require_unlocked
from cpkit.runs.run import Confirm, Listener, Run, Step
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot
from cpkit.text import join

BACK_TIMEOUT = 90.0  # seconds for a node or etcd to become healthy after a change


@dataclass(frozen=True)
class NodeOptions:
    """The options of the `cpkit node` commands."""

    nodes: tuple[str, ...]  # names, or NAME=ADDRESS for new nodes
    address: str = ""  # of the replacement host
    abandon_data: bool = False
    allow_degraded: bool = False
    ignore: frozenset[str] = frozenset()
    dry_run: bool = False
    drain_timeout: float | None = None  # seconds


@dataclass(frozen=True)
class NodeResult:
    """The result of adding, removing, or replacing nodes."""

    cluster: str
    plan: str
    done: bool = False  # whether anything was changed
    tolerance: str = ""
    seconds: float = 0.0
    availability: str = ""
    warning: str = ""
    directory: Path | None = None
    budgets: tuple[ClosedBudget, ...] = ()  # the budgets that were closed at planning time


def parse_nodes(arguments: Sequence[str], addresses: Mapping[str, str]) -> dict[str, str]:
    """Parse arguments that are NAME=ADDRESS or the name of a node in the inventory's `addresses`."""
    wanted: dict[str, str] = {}
    for argument in arguments:
        name, _, address = argument.partition("=")
        if not address and name not in addresses:
            raise UsageError(f"{name!r} is not in the inventory", hint=f"Specify its address: {name}=192.0.2.14")
        if address and addresses.get(name, address) != address:
            raise UsageError(
                f"{name} has the address {addresses[name]} in the inventory, not {address}",
                hint=f"To move it to another host: cpkit node replace {name} --address {address}",
            )
        wanted[name] = address or addresses[name]
    return wanted


@dataclass
class NodeChange:
    """A run that changes nodes."""

    cluster: Cluster  # as the inventory describes it now
    target: Cluster  # as the inventory will describe it
    options: NodeOptions
    plays: Plays
    servers: tuple[str, ...]  # the reachable control-plane nodes
    plan: str = ""
    budgets: tuple[ClosedBudget, ...] = ()
    availability: str = ""

    @property
    def run(self) -> Run:
        return self.plays.run

    @property
    def listener(self) -> Listener:
        return self.plays.listener

    @property
    def step(self) -> Step:
        return self.plays.step

    def preflight(self, names: Collection[str]) -> None:
        with self.step(f"Check {join(names)}", nodes=names):
            require_preflight(self.target, self.listener, ignore=self.options.ignore, nodes=names)

    def approved(self, title: str, stages: Sequence[MembershipStage], notes: Sequence[str], confirm: Confirm) -> bool:
        """Format the membership stages as a plan, and ask for confirmation. Returns False for a dry run."""
        warning = warn_if_even(len(stages[-1].members.voters))
        plan = "\n".join([title, *format_stages(stages), *notes, *([f"  ▲ {warning}"] if warning else [])])
        return self.confirmed(plan, confirm, stages=[stage.words for stage in stages])

    def confirmed(self, plan: str, confirm: Confirm, **journal: object) -> bool:
        """Record a plan in the journal, and ask for confirmation. Returns False for a dry run."""
        self.plan = "\n".join([plan, *(f"  ▲ {warning}" for warning in budget_warnings(self.budgets))])
        self.run.write("plan", nodes=self.options.nodes, **journal)
        if not self.options.dry_run:
            confirm(self.plan)
        return not self.options.dry_run

    @contextmanager
    def monitored(self) -> Iterator[None]:
        """Probe the API during the block, and write the report even if the change fails."""
        self.run.report(nodes=self.options.nodes)
        with monitored(self.plays, monitor_api(self.cluster, nodes=True)) as probes:
            yield
        self.availability = probes.availability

    def write_inventory(self, edit: Callable[[], str]) -> None:
        """Edit the current hosts file, which someone may have changed since the run started."""
        with self.step("Write the inventory"):
            try:
                text = edit()
            except UsageError as error:
                reason = (
                    f"{self.cluster.inventory} was modified during the run, and cpkit can no longer edit it: {error}"
                )
                raise CpkitError(reason, hint="Edit the file manually. See: cpkit health") from error
            self.run.log.touch()  # from here on, an interrupted run has something to resume
            self.cluster = write_hosts(self.cluster.inventory, text).with_sudo_password(self.cluster.sudo_password)

    def drain(self, snapshot: Snapshot, names: Collection[str]) -> list[str]:
        """Drain the nodes that can be drained, and return their names."""
        if serving := drainable(snapshot, names):
            with self.step(f"Drain {join(serving)}", nodes=serving):
                drain(self.cluster, serving, self.listener, timeout=self.options.drain_timeout)
        return serving

    def play(self, playbook: str, nodes: Collection[str], *, tags: str = "", **variables: object) -> None:
        self.plays.play(playbook, limit=",".join(nodes), tags=tags, **variables)

    def locked(self, nodes: Collection[str]) -> AbstractContextManager[None]:
        return self.plays.locked(",".join(nodes))

    def wait(
        self, check: Callable[[Snapshot], Sequence[Finding]], problem: str, *, besides: Collection[str] = ()
    ) -> None:
        """Wait until a check has no blocking findings, without contacting the nodes in `besides`."""
        others = tuple(node for node in self.cluster.control_plane if node.name not in besides)
        cluster = replace(self.cluster, control_plane=others)
        _, findings = wait_until_healthy(
            lambda: collect(cluster), check, deadline=BACK_TIMEOUT, show=self.listener.status
        )
        raise_blocking(findings, problem, "Then run the same command again to resume.", failed=CpkitError)

    def result(self, warning: str = "") -> NodeResult:
        if self.options.dry_run:
            return NodeResult(self.cluster.name, self.plan, budgets=self.budgets)
        return NodeResult(
            cluster=self.cluster.name,
            plan=self.plan,
            done=True,
            tolerance=format_tolerance(collect_with_retries(self.cluster, ())),
            seconds=time.time() - self.run.started,
            availability=self.availability,
            warning=warning,
            directory=self.run.directory,
            budgets=self.budgets,
        )


@contextmanager
def open_node_change(
    cluster: Cluster, target: Cluster, options: NodeOptions, listener: Listener, operation: str
) -> Iterator[NodeChange]:
    servers = require_unlocked(cluster)
    with open_change(cluster, operation, listener) as plays:
        yield NodeChange(cluster, target.with_sudo_password(cluster.sudo_password), options, plays, servers)
