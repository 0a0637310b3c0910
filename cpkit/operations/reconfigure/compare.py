"""Compare the hosts with the inventory, by running the roles in check mode."""

import tempfile
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path

from cpkit import ansible
from cpkit.change.binaries import fetch_binaries, refuse_flags
from cpkit.change.components import Target
from cpkit.change.leaves import renewal_pass
from cpkit.change.refusals import refuse_runtimes, refuse_version_changes
from cpkit.change.rolling import pending_nodes
from cpkit.errors import CpkitError, Refused, Unreachable, require_known
from cpkit.health.bootstrap import bootstrap_stage
from cpkit.inventory.cluster import Cluster
from cpkit.operations.reconfigure.changes import (
    Change,
    changes_from_events,
    interrupted_changes,
    leaf_changes,
    node_changes,
    timer_changes,
    with_policies,
    with_silent_issuers,
)
from cpkit.operations.reconfigure.plan import DriftPlan, plan_changes
from cpkit.operations.reconfigure.refusals import refuse_fixed_settings, refuse_issuers, refuse_policies_in_part
from cpkit.pki.leaves import MISFITS, leaf_path
from cpkit.runs.run import Listener
from cpkit.snapshot.collect import collect_until
from cpkit.snapshot.leaves import RenewalTarget, due_leaves
from cpkit.snapshot.model import Snapshot

REACHABLE_TIMEOUT = 10.0  # seconds to wait for busy hosts


@dataclass(frozen=True)
class Comparison:
    """A snapshot, its differences from the inventory, and the certificates to renew."""

    snapshot: Snapshot
    plan: DriftPlan
    leaves: RenewalTarget


@dataclass(frozen=True)
class ReconfigureOptions:
    """The options of `cpkit plan` and `cpkit reconfigure`."""

    only: frozenset[str] = frozenset()
    dry_run: bool = False
    allow_degraded: bool = False
    remove_timers: bool = False  # remove the first release's timers; something else has taken over their jobs


def preview_changes(cluster: Cluster, options: ReconfigureOptions, listener: Listener) -> Comparison:
    """Compare the hosts with the inventory, without taking a lock or recording a run."""
    ansible.program()
    with tempfile.TemporaryDirectory(prefix="cpkit-plan-") as directory:
        return compare_nodes(cluster, options, listener, Path(directory) / "ansible.log")


def compare_nodes(cluster: Cluster, options: ReconfigureOptions, listener: Listener, log: Path) -> Comparison:
    """Compare all hosts with the inventory, and plan the changes."""
    require_known(options.only, [node.name for node in cluster.nodes], "a node in the inventory")
    spec, snapshot = cluster.spec, _collect_all(cluster)
    if bootstrap_stage(snapshot).stage == "new":
        raise Refused("these hosts have no cluster to compare with the inventory", hint="Create it: cpkit bootstrap")
    if refusals := [*refuse_version_changes(snapshot), *refuse_runtimes(snapshot, spec.kubernetes)]:
        return Comparison(snapshot, plan_changes(snapshot, (), refusals, only=options.only), RenewalTarget({}))
    binaries, leaves = fetch_binaries(cluster, listener), due_leaves(cluster, snapshot, MISFITS)
    changes, failure = _find_changes(cluster, snapshot, options, leaves, log)
    refusals += refuse_fixed_settings(changes, (snapshot.control_plane, snapshot.load_balancers, snapshot.workers))
    refusals += [*refuse_issuers(snapshot, changes), *refuse_policies_in_part(changes, options.only)]
    refusals += refuse_flags(cluster, Target(spec.kubernetes, spec.etcd, spec.cluster_emulated_version), binaries)
    if failure and not refusals:  # a refusal explains better why the API rejected a change
        raise failure
    selected = {node: due for node, due in leaves.nodes.items() if not options.only or node in options.only}
    return Comparison(snapshot, plan_changes(snapshot, changes, refusals, only=options.only), RenewalTarget(selected))


def remaining_changes(cluster: Cluster, options: ReconfigureOptions, applied: DriftPlan, log: Path) -> list[Change]:
    """Compare the hosts again after a plan was applied. Of the load balancers and workers, only changed ones are."""
    snapshot = _collect_all(cluster)
    limit = ",".join(dict.fromkeys((*snapshot.control_plane, *(change.node for change in applied.changes))))
    changes, failure = _find_changes(cluster, snapshot, options, due_leaves(cluster, snapshot, MISFITS), log, limit)
    if failure:
        raise failure
    return [change for change in changes if not options.only or change.node in options.only]


def _collect_all(cluster: Cluster) -> Snapshot:
    """Read the cluster. Every host must respond, because an unknown state does not count as a match."""
    snapshot = collect_until(
        cluster, lambda latest: all(facts.host for facts in latest.nodes.values()), timeout=REACHABLE_TIMEOUT
    )
    for name, facts in snapshot.nodes.items():
        if facts.host is None:
            raise Unreachable(f"cannot compare the host with the inventory: {facts.error}", node=name, hint=facts.hint)
    return snapshot


def _find_changes(
    cluster: Cluster, snapshot: Snapshot, options: ReconfigureOptions, leaves: RenewalTarget, log: Path, limit: str = ""
) -> tuple[list[Change], CpkitError | None]:
    """List the differences, and the error that kept the roles from reporting all of them."""
    pending = pending_nodes(renewal_pass(leaves), snapshot)
    due = {node: {name: leaf.why for name, leaf in leaves.nodes.get(node, {}).items()} for node in pending}
    events: list[ansible.Event] = []
    play = replace(ansible.play_on(cluster, "site.yml", limit=limit), check=True, diff=True)
    outcome = ansible.run(play, log=log, on_event=events.append)
    reported = (with_silent_issuers(snapshot, one) for one in with_policies(cluster, [*changes_from_events(events)]))
    of_roles = filter(None, (_without_leaves(change, due.get(change.node, {})) for change in reported))
    changes = [*interrupted_changes(snapshot), *leaf_changes(due), *of_roles, *node_changes(snapshot)]
    changes += timer_changes(snapshot) if options.remove_timers else ()
    return changes, ansible.failure(outcome) if outcome.failures else None


def _without_leaves(change: Change, leaves: Collection[str]) -> Change | None:
    """Remove the certificates that are renewed anyway from a PKI change. Return None if nothing is left."""
    if change.component != "PKI":
        return change
    renewed = {leaf_path(name).removesuffix(".crt") for name in leaves}
    paths = tuple(path for path in change.paths if path.removesuffix(".crt").removesuffix(".key") not in renewed)
    return replace(change, paths=paths) if paths else None
