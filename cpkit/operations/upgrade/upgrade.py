"""Carry out an upgrade, finalize it, or roll it back."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from cpkit import ansible
from cpkit.availability import Monitor
from cpkit.backup.take import BackupOptions, take_backup
from cpkit.change.binaries import fetch_for_upgrade
from cpkit.change.components import Target, allowed_downgrade, running_versions
from cpkit.change.frame import monitored, open_change
from cpkit.change.kubelets import change_kubelets
from cpkit.change.members import members_over_ssh
from cpkit.change.passes import run_passes
from cpkit.change.plays import Plays
from cpkit.change.refusals import raise_refusals
from cpkit.change.rolling import Halt, Turn, stop_after_node
from cpkit.errors import Refused
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.edit import write_versions
from cpkit.inventory.load import load_inventory
from cpkit.kube import monitor_api
from cpkit.operations.upgrade.etcd_downgrade import await_etcd_downgrade, cancel_etcd_downgrade, enable_etcd_downgrade
from cpkit.operations.upgrade.passes import upgrade_passes
from cpkit.operations.upgrade.plan import (
    UpgradeOptions,
    UpgradePlan,
    format_upgrade_plan,
    plan_upgrade,
    plan_with_retries,
)
from cpkit.operations.upgrade.refusals import refuse_binaries
from cpkit.operations.upgrade.target import inventory_versions
from cpkit.runs.cluster_lock import require_unlocked
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot


@dataclass(frozen=True)
class UpgradeResult:
    """How an upgrade ended."""

    plan: UpgradePlan
    command: str  # the equivalent ansible-playbook line
    turns: tuple[Turn, ...] = ()
    seconds: float = 0.0
    availability: str = ""
    terms: int = 0  # etcd leader elections
    backup: str = ""
    written: Path | None = None  # the inventory's file that has the new versions
    directory: Path | None = None
    earlier: tuple["UpgradeResult", ...] = ()  # the minors before this one


def upgrade(cluster: Cluster, options: UpgradeOptions, listener: Listener, *, confirm: Confirm) -> UpgradeResult:
    """Bring all nodes to the versions that the options ask for, one minor after the other.

    Nodes say what they run, so an interrupted upgrade is resumed by calling this again.
    """
    ansible.program()
    before, plan = plan_with_retries(cluster, options)
    if options.dry_run or not plan.todo:
        written = None if options.dry_run else _write_versions(cluster, plan, options)
        return UpgradeResult(plan, _equivalent_command(cluster, plan.target), written=written)
    if (plan.rounds or plan.then) and not options.no_backup and not cluster.spec.backup_store:
        raise Refused(
            "no backup is configured, and without one a failed upgrade may be final",
            hint="Set backup_store and backup_recipients in the inventory, or pass --no-backup if you have one.",
        )
    targets = (plan.target, *plan.then)
    for each in targets:
        fetch_for_upgrade(cluster, listener, each)
    refusals = [found for each in targets for found in refuse_binaries(cluster, before, each)]
    raise_refusals(refusals, "cpkit upgrade plan")
    confirm("\n".join(format_upgrade_plan(plan)))
    done = _upgrade_one_minor(cluster, before, plan, options, listener)
    for each in plan.then:
        cluster = replace(cluster, spec=load_inventory(cluster.inventory).spec)
        before, plan = plan_with_retries(cluster, options, each)
        following = _upgrade_one_minor(cluster, before, plan, options, listener)
        done = replace(following, earlier=(*done.earlier, done))
    return done


def _upgrade_one_minor(
    cluster: Cluster,
    before: Snapshot,
    plan: UpgradePlan,
    options: UpgradeOptions,
    listener: Listener,
) -> UpgradeResult:
    """Take a backup, change all nodes, and write the new versions into the inventory; a run of its own."""
    backup = ""
    require_unlocked(cluster)
    if plan.rounds and not options.no_backup:  # kubelets do not change etcd's data
        backup = take_backup(
            cluster, BackupOptions(cluster.spec.backup_store, options.encrypt_with), listener
        ).manifest.name
    command, target = _equivalent_command(cluster, plan.target), plan.target.variables()
    with open_change(cluster, options.aim, listener) as plays:
        run = plays.run
        run.write("plan", target=target, rounds=[asdict(each) for each in plan.rounds], command=command)
        run.report(target=target, backup=backup, resumed=plan.begun, command=command)
        with monitored(plays, monitor_api(cluster, nodes=True), before) as seen:
            turns = _change_nodes(plays, plan, options, seen.monitor)
        return UpgradeResult(
            plan=replace(plan, then=()),
            command=command,
            turns=turns,
            seconds=time.time() - run.started,
            availability=seen.availability,
            terms=seen.terms,
            backup=backup,
            written=_write_versions(cluster, plan, options),
            directory=run.directory,
        )


def _change_nodes(
    plays: Plays, plan: UpgradePlan, options: UpgradeOptions, monitor: Monitor | None
) -> tuple[Turn, ...]:
    """Under the cluster's lock: binaries on all nodes first, then pass after pass.

    No kubelet may be newer than an API server: they follow in an upgrade, and go back first in a rollback.
    """
    cluster, target, turns = plays.cluster, plan.target, list[Turn]()
    with stop_after_node(plays.listener) as halt, plays.locked():
        now = plan_upgrade(collect(cluster), target, options.only)  # somebody may have upgraded it meanwhile
        raise_refusals([each for each in now.refusals if not each.transient], "cpkit upgrade plan")
        with plays.step("Put the binaries on all nodes"):
            prepare = "steps/kubeadm_prepare.yml" if cluster.spec.cluster_layout == "kubeadm" else "steps/binaries.yml"
            plays.play(prepare, **target.variables())
        if target.back:
            _change_kubelets(plays, plan, options, halt)
        for each in upgrade_passes(collect(cluster), target, options.only):
            with _etcd_downgrade(plays, target) if "etcd" in each.components else nullcontext():
                turns += run_passes(plays, [each], halt, restarts=monitor)
        if not target.back:
            _change_kubelets(plays, plan, options, halt)
    return tuple(turns)


def _change_kubelets(plays: Plays, plan: UpgradePlan, options: UpgradeOptions, halt: Halt) -> None:
    if plan.kubelets and not plan.then:
        change_kubelets(
            plays,
            plan.kubelets,
            halt,
            plan.target.variables(),
            verb=plan.target.verb,
            at_once=options.max_unavailable,
            drain_timeout=options.drain_timeout,
        )


@contextmanager
def _etcd_downgrade(plays: Plays, target: Target) -> Iterator[None]:
    """Let members go back by a minor meanwhile, if they are to; else cancel what was enabled and leads elsewhere."""
    members, snapshot = members_over_ssh(plays.cluster), collect(plays.cluster)
    goes_back = any(target.etcd.minor < version.minor for version in running_versions(snapshot, "etcd"))
    if goes_back:
        with plays.step(f"Enable etcd's downgrade to {target.etcd.series}"):
            enable_etcd_downgrade(members, target.etcd)
    elif allowed_downgrade(snapshot):
        with plays.step("Cancel etcd's downgrade"):
            cancel_etcd_downgrade(members)
    yield
    if goes_back:
        with plays.step("Wait until etcd has finished the downgrade"):
            await_etcd_downgrade(members)


def _equivalent_command(cluster: Cluster, target: Target) -> str:
    own = "downgrade.yml" if target.back else "upgrade.yml"
    playbook = own if cluster.spec.cluster_layout == "cpkit" else "kubeadm_upgrade.yml"
    return ansible.equivalent(ansible.play_on(cluster, playbook, **target.variables()))


def _write_versions(cluster: Cluster, plan: UpgradePlan, options: UpgradeOptions) -> Path | None:
    """Make the inventory ask for what runs, once all nodes run it."""
    target = plan.target
    if cluster.spec.cluster_layout == "kubeadm":  # which may have brought another etcd
        target = replace(target, etcd=max(running_versions(collect(cluster), "etcd"), default=target.etcd))
    wanted = inventory_versions(cluster.spec, target)
    return write_versions(cluster.inventory, wanted) if wanted and not options.only and not plan.left else None
