"""Apply the differences between the inventory and the hosts."""

import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from cpkit import ansible
from cpkit.availability import Monitor
from cpkit.backup.take import trust_own_backups
from cpkit.change.frame import monitored, open_change
from cpkit.change.kubelets import require_ready
from cpkit.change.leaves import renewal_pass
from cpkit.change.passes import run_passes
from cpkit.change.plays import Plays
from cpkit.change.refusals import raise_refusals, require_inventory_versions
from cpkit.change.rolling import BRING_BACK, Halt, Turn, stop_after_node
from cpkit.errors import CpkitError, Interrupted
from cpkit.inventory.cluster import Cluster
from cpkit.kube import monitor_api
from cpkit.layout.model import Group
from cpkit.operations.reconfigure.changes import Change
from cpkit.operations.reconfigure.compare import Comparison, ReconfigureOptions, compare_nodes, remaining_changes
from cpkit.operations.reconfigure.plan import (
    BALANCERS,
    COMPONENTS,
    FILES,
    FINISH,
    KUBELETS,
    LEAVES,
    REGISTER,
    STOPPED,
    TIMERS,
    DriftPlan,
    format_drift,
    group_pass,
)
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect


@dataclass(frozen=True)
class ReconfigureResult:
    """The outcome of a reconfiguration."""

    plan: DriftPlan
    command: str  # the equivalent ansible-playbook line
    turns: tuple[Turn, ...] = ()
    seconds: float = 0.0
    availability: str = ""
    terms: int = 0  # etcd leader elections
    directory: Path | None = None


def reconfigure(
    cluster: Cluster, options: ReconfigureOptions, listener: Listener, *, confirm: Confirm
) -> ReconfigureResult:
    """Apply the inventory to all hosts. Calling this again resumes an interrupted run."""
    command = ansible.equivalent(ansible.play_on(cluster, "reconfigure.yml"))
    with open_change(cluster, "reconfigure", listener) as plays:
        run = plays.run
        with plays.step("Compare the hosts with the inventory"):
            comparison = compare_nodes(cluster, options, listener, run.log)
        if not options.dry_run:
            raise_refusals(comparison.plan.refusals, "cpkit plan")
        if not options.dry_run and not comparison.plan.rounds:
            trust_own_backups(cluster, listener)  # an interrupted run may have left only this to do
        if options.dry_run or not comparison.plan.rounds:
            return ReconfigureResult(comparison.plan, command, directory=run.directory)
        confirm("\n".join(format_drift(comparison.plan)))
        rounds = [asdict(planned) for planned in comparison.plan.rounds]
        run.write("plan", rounds=rounds, command=command)
        run.report(rounds=rounds, command=command)
        with monitored(plays, monitor_api(cluster, nodes=True), comparison.snapshot) as observed:
            turns, applied = _apply_changes(plays, comparison, options, observed.monitor)
            with plays.step("Verify that the hosts match the inventory"):
                _require_no_changes(remaining_changes(cluster, options, applied, run.log))
            trust_own_backups(cluster, listener)
        seconds = time.time() - run.started
        return ReconfigureResult(
            comparison.plan, command, turns, seconds, observed.availability, observed.terms, run.directory
        )


def _require_no_changes(changes: Sequence[Change]) -> None:
    if changes:
        first, more = changes[0], len(changes) - 1
        rest = f" (and {more} more: cpkit plan)" if more else ""
        raise CpkitError(
            f"{first.component} still differs from the inventory: {', '.join(first.paths) or first.why}{rest}",
            node=first.node,
            hint="Someone may have changed it during the run. See: cpkit plan. Then run the same command again.",
        )


def _apply_changes(
    plays: Plays, comparison: Comparison, options: ReconfigureOptions, monitor: Monitor | None
) -> tuple[tuple[Turn, ...], DriftPlan]:
    """Apply the plan's rounds in order. Return the turns, and the plan as it was after any recovery."""
    cluster, turns = plays.cluster, list[Turn]()
    with stop_after_node(plays.listener) as halt, plays.locked():
        roll = partial(run_passes, plays, halt=halt, restarts=monitor, allow_degraded=options.allow_degraded)
        # Someone may have upgraded the cluster since the plan was made.
        require_inventory_versions(collect(cluster))
        if comparison.plan.of(STOPPED):
            turns += roll([BRING_BACK])
            comparison = compare_nodes(cluster, options, plays.listener, plays.run.log)  # it may have restored files
            raise_refusals(comparison.plan.refusals, "cpkit plan")
        plan, snapshot = comparison.plan, comparison.snapshot
        turns += roll([replace(renewal_pass(comparison.leaves), hosts=plan.of(LEAVES))])
        if plan.of(FILES):
            _apply_at_once(plays, halt, FILES, limit=options.only)
        turns += roll([group_pass(group, plan.of(group), snapshot) for group in (BALANCERS, *COMPONENTS)])
        if registering := plan.of(REGISTER):
            _apply_at_once(plays, halt, REGISTER, limit=registering, nodes=registering)
        turns += roll([group_pass(KUBELETS, plan.of(KUBELETS), snapshot)])
        if registering:  # a kubelet from an earlier release may have needed its new files to register
            require_ready(cluster, registering)
        if plan.of(FINISH):
            _apply_at_once(plays, halt, FINISH, limit=options.only)
        if timers := plan.of(TIMERS):
            _apply_at_once(plays, halt, TIMERS, limit=timers, nodes=timers)
    return tuple(turns), plan


def _apply_at_once(plays: Plays, halt: Halt, group: Group, *, limit: Iterable[str], nodes: Sequence[str] = ()) -> None:
    """Apply a group that disrupts nothing, and therefore needs no gates."""
    if halt.asked:
        raise Interrupted(f"stopped before '{group.name}', as requested", hint="Run the same command again to resume.")
    with plays.step(group.name, nodes=nodes):
        plays.play(group.playbook, limit=",".join(sorted(limit)))
