"""Run an upgrade, finalize it, or roll it back."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from cpkit import ansible
from cpkit.availability import Monitor
from cpkit.backup.take import BackupOptions, take_backup
from cpkit.change.binaries import fetch_for_upgrade
from cpkit.change.components import Target, allowed_downgrade, running_versions
from cpkit.change.frame import monitored, open_change
from cpkit.change.members import members_over_ssh
from cpkit.change.passes import run_passes
from cpkit.change.plays import Plays
from cpkit.change.refusals import raise_refusals
from cpkit.change.rolling import Turn, stop_after_node
from cpkit.errors import Refused
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.edit import write_versions
from cpkit.inventory.load import load_inventory
from cpkit.kube import monitor_api
from cpkit.operations.upgrade.etcd_downgrade import await_etcd_downgrade, cancel_etcd_downgrade, enable_etcd_downgrade
from cpkit.operations.upgrade.passes import recovery_pass, upgrade_passes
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
    """The outcome of an upgrade."""

    plan: UpgradePlan
    command: str  # the equivalent ansible-playbook line
    turns: tuple[Turn, ...] = ()
    seconds: float = 0.0
    availability: str = ""
    terms: int = 0  # etcd leader elections
    backup: str = ""
    written: Path | None = None  # the inventory file that received the new versions
    directory: Path | None = None
    earlier: tuple["UpgradeResult", ...] = ()  # the upgrades to intermediate minor versions


def upgrade(cluster: Cluster, options: UpgradeOptions, listener: Listener, *, confirm: Confirm) -> UpgradeResult:
    """Upgrade all nodes to the requested versions, one minor version at a time.

    Progress is read from the nodes, so calling this again resumes an interrupted upgrade.
    """
    ansible.program()
    before, plan = plan_with_retries(cluster, options)
    if options.dry_run or not plan.todo:
        written = None if options.dry_run else _write_versions(cluster, plan, options)
        return UpgradeResult(plan, _equivalent_command(cluster, plan.target), written=written)
    if (plan.rounds or plan.then) and not options.no_backup and not cluster.spec.backup_store:
        raise Refused(
            "no backup location is configured, and a failed upgrade may be unrecoverable without a backup",
            hint="Set backup_store and backup_recipients in the inventory, or pass --no-backup if you have a backup.",
        )
    targets = (plan.target, *plan.then)
    for target in targets:
        fetch_for_upgrade(cluster, listener, target)
    refusals = [refusal for target in targets for refusal in refuse_binaries(cluster, before, target)]
    raise_refusals(refusals, "cpkit upgrade plan")
    confirm("\n".join(format_upgrade_plan(plan)))
    done = _upgrade_one_minor(cluster, before, plan, options, listener)
    for target in plan.then:
        cluster = replace(cluster, spec=load_inventory(cluster.inventory).spec)
        before, plan = plan_with_retries(cluster, options, target)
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
    """Take a backup, change all nodes, and write the new versions to the inventory, as one run."""
    backup = ""
    require_unlocked(cluster)
    if plan.rounds and not options.no_backup:  # kubelets do not change etcd's data
        backup = take_backup(
            cluster, BackupOptions(cluster.spec.backup_store, options.encrypt_with), listener
        ).manifest.name
    command, target = _equivalent_command(cluster, plan.target), plan.target.variables()
    with open_change(cluster, options.aim, listener) as plays:
        run = plays.run
        run.write("plan", target=target, rounds=[asdict(planned) for planned in plan.rounds], command=command)
        run.report(target=target, backup=backup, resumed=plan.begun, command=command)
        with monitored(plays, monitor_api(cluster, nodes=True), before) as observed:
            turns = _change_nodes(plays, plan, options, observed.monitor)
        return UpgradeResult(
            plan=replace(plan, then=()),
            command=command,
            turns=turns,
            seconds=time.time() - run.started,
            availability=observed.availability,
            terms=observed.terms,
            backup=backup,
            written=_write_versions(cluster, plan, options),
            directory=run.directory,
        )


def _change_nodes(
    plays: Plays, plan: UpgradePlan, options: UpgradeOptions, monitor: Monitor | None
) -> tuple[Turn, ...]:
    """Take the cluster lock, stage the binaries on all nodes, and run the passes."""
    cluster, target, turns = plays.cluster, plan.target, list[Turn]()
    with stop_after_node(plays.listener) as halt, plays.locked():
        roll = partial(run_passes, plays, halt=halt, restarts=monitor, drain_timeout=options.drain_timeout)
        snapshot = collect(cluster)  # someone may have upgraded the cluster since the plan was made
        refusals = plan_upgrade(snapshot, target, options.only).refusals
        raise_refusals([refusal for refusal in refusals if not refusal.transient], "cpkit upgrade plan")
        with plays.step("Stage the binaries on all nodes"):
            plays.play(cluster.layout.upgrade.stage_playbook, **target.variables())
        if recovery := recovery_pass(snapshot, target):
            turns += roll([recovery])
            snapshot = collect(cluster)  # a node may have been rolled back
        kubelets = () if plan.then else plan.kubelets
        for change in upgrade_passes(snapshot, target, options.only, kubelets, options.max_unavailable):
            with _etcd_downgrade(plays, snapshot, target) if "etcd" in change.components else nullcontext():
                turns += roll([change])
    return tuple(turns)


@contextmanager
def _etcd_downgrade(plays: Plays, snapshot: Snapshot, target: Target) -> Iterator[None]:
    """Enable an etcd downgrade if the target has an older minor version, or cancel one that is no longer wanted."""
    members = members_over_ssh(plays.cluster)
    goes_back = any(target.etcd.minor < version.minor for version in running_versions(snapshot, "etcd"))
    if goes_back:
        with plays.step(f"Enable the etcd downgrade to {target.etcd.series}"):
            enable_etcd_downgrade(members, target.etcd)
    elif allowed_downgrade(snapshot):
        with plays.step("Cancel the etcd downgrade"):
            cancel_etcd_downgrade(members)
    yield
    if goes_back:
        with plays.step("Wait for the etcd downgrade to finish"):
            await_etcd_downgrade(members)


def _equivalent_command(cluster: Cluster, target: Target) -> str:
    playbook = cluster.layout.upgrade.rollback_playbook if target.back else cluster.layout.upgrade.playbook
    return ansible.equivalent(ansible.play_on(cluster, playbook, **target.variables()))


def _write_versions(cluster: Cluster, plan: UpgradePlan, options: UpgradeOptions) -> Path | None:
    """Write the new versions to the inventory once all nodes run them."""
    target = plan.target
    if cluster.layout.upgrade.by_kubeadm:  # kubeadm may have upgraded etcd too
        target = replace(target, etcd=max(running_versions(collect(cluster), "etcd"), default=target.etcd))
    wanted = inventory_versions(cluster.spec, target)
    return write_versions(cluster.inventory, wanted) if wanted and not options.only and not plan.left else None
