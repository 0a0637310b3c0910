"""Plan an upgrade: its steps, their order, and any reasons to refuse it."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Literal

from cpkit.backup.keys import EncryptWith
from cpkit.binaries.fetch import newest_patch
from cpkit.change.components import Round, Target, allowed_downgrade, component_on_node
from cpkit.change.drain import budget_warnings
from cpkit.change.kubelets import outdated_kubelets
from cpkit.change.refusals import Refusal, format_refusals, raise_refusals, refuse_bare_pods, refuse_runtimes
from cpkit.change.rolling import GATE_TIMEOUT, pending_nodes
from cpkit.change.workloads import ClosedBudget, budgets_on
from cpkit.errors import UsageError, require_known
from cpkit.health import gate
from cpkit.health.runtime import kept_runtimes, outdated_runtimes
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.spec import ClusterSpec
from cpkit.layout.model import KUBERNETES, Group
from cpkit.layout.native import CONTROLLERS
from cpkit.operations.upgrade.api_facts import advise, read_api_facts, refuse_by_api
from cpkit.operations.upgrade.kubeadm import refuse_kubeadm_upgrade
from cpkit.operations.upgrade.passes import group_pass, has_target, recovery_pass, upgrade_groups
from cpkit.operations.upgrade.refusals import (
    refuse_binaries,
    refuse_changed_settings,
    refuse_closed_gate,
    refuse_silent_workers,
    refuse_version,
)
from cpkit.operations.upgrade.target import finalize_target, rollback_target, upgrade_chain, upgrade_target
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot
from cpkit.text import join
from cpkit.versions import Version, version_table
from cpkit.waiting import wait_for


@dataclass(frozen=True)
class ComponentChange:
    """The running and the target version of a component on a node."""

    node: str
    component: str
    running: str  # empty when it is unknown
    target: str
    done: bool
    emulates: str = ""
    will_emulate: str = ""


@dataclass(frozen=True)
class UpgradePlan:
    """What an upgrade would do, and why it may be refused."""

    cluster: str
    target: Target
    changes: tuple[ComponentChange, ...]
    rounds: tuple[Round, ...]
    refusals: tuple[Refusal, ...]
    begun: bool  # some nodes already run the target, so an earlier run was interrupted
    remarks: tuple[str, ...] = ()
    left: tuple[str, ...] = ()  # passes that --only leaves for another run
    then: tuple[Target, ...] = ()  # later minor versions; each is planned when it is reached
    cancels: str = ""  # the version of an enabled etcd downgrade that conflicts with the target
    kubelets: tuple[str, ...] = ()  # the nodes whose kubelet changes
    budgets: tuple[ClosedBudget, ...] = ()  # closed budgets that the drains would wait for
    programs: str = "kubelet and kube-proxy"  # what changes on those nodes; kubeadm runs kube-proxy in Pods

    @property
    def todo(self) -> bool:
        return bool(self.rounds or self.cancels or self.then or self.kubelets)


def plan_upgrade(snapshot: Snapshot, target: Target, only: Collection[str] = ()) -> UpgradePlan:
    """Plan the upgrade to one target from the cluster's current state."""
    groups, recovery = upgrade_groups(snapshot, target, only), recovery_pass(snapshot, target)
    rounds = [_make_round(group, target, only, snapshot) for group in groups]
    if recovery:
        why = "first, to finish or roll back an interrupted change"
        rounds.insert(0, Round(recovery.name, pending_nodes(recovery, snapshot), why, ("stopped services",)))
    rounds = [planned for planned in rounds if planned.nodes]
    components = [component for group in snapshot.layout.upgrade.groups for component in group.components]
    pairs = [(node, component) for node in snapshot.control_plane for component in components]
    changes = tuple(_component_change(snapshot, node, component, target) for node, component in pairs)
    refusals = [refusal for pair in pairs for refusal in refuse_version(snapshot, *pair, target)]
    if rounds:
        refusals += refuse_closed_gate(snapshot, rounds[0].nodes[0])
    covered = {component for group in groups for component in group.components}
    enabled = allowed_downgrade(snapshot) if "etcd" in components else ""
    progress = ({change.done for change in changes if change.component in part} for part in (["etcd"], KUBERNETES))
    return UpgradePlan(
        cluster=snapshot.plan.cluster,
        target=target,
        changes=changes,
        rounds=tuple(rounds),
        refusals=tuple(refusals),
        begun=any(len(states) > 1 for states in progress),
        left=tuple(
            group_pass(group, target).name
            for group in snapshot.layout.upgrade.groups
            if set(group.components) - covered
        ),
        cancels=enabled if enabled != target.etcd.series else "",
    )


def _component_change(snapshot: Snapshot, node: str, component: str, target: Target) -> ComponentChange:
    state, done = component_on_node(snapshot, node, component), has_target(snapshot, node, component, target)
    wanted, will_emulate = str(target.of(component)), target.emulated_by(component)
    return ComponentChange(node, component, state.running, wanted, done, state.emulates, will_emulate)


def _make_round(group: Group, target: Target, only: Collection[str], snapshot: Snapshot) -> Round:
    change, why = group_pass(group, target, only), group.why_back if target.back else group.why
    return Round(change.name, pending_nodes(change, snapshot), why, group.components)


@dataclass(frozen=True)
class UpgradeOptions:
    """The options of an upgrade command."""

    to: str = ""
    etcd: str = ""
    only: frozenset[str] = frozenset()
    no_backup: bool = False
    encrypt_with: EncryptWith = field(default=None, repr=False)
    dry_run: bool = False
    rollback_safe: bool = False
    aim: Literal["upgrade", "finalize", "rollback"] = "upgrade"
    max_unavailable: int = 1  # workers that are upgraded at once
    drain_timeout: float | None = None  # seconds
    discard_changes: bool = False  # accept that kubeadm overwrites manual edits


def read_and_plan(
    cluster: Cluster, options: UpgradeOptions, target: Target | None = None
) -> tuple[Snapshot, UpgradePlan]:
    """Read the cluster and plan the first minor version, with the refusals of all later ones too."""
    require_known(options.only, [node.name for node in cluster.control_plane], "a control-plane node")
    if options.to:
        version_table().meant(options.to)  # reject an invalid version before connecting to any host
    snapshot = collect(cluster)
    steps = upgrade_chain(snapshot, target or _choose_target(cluster.spec, snapshot, options))
    if options.only and snapshot.layout.upgrade.by_kubeadm:
        raise UsageError("--only is not supported for kubeadm clusters")
    if options.only and len(steps) > 1:
        raise UsageError("--only cannot skip minor versions", hint=f"Start with --to {steps[0].kubernetes}")
    plan, facts = plan_upgrade(snapshot, steps[0], options.only), read_api_facts(cluster)
    refusals, remarks = [*plan.refusals], [*advise(facts, steps[-1].kubernetes)]
    refusals += refuse_silent_workers(snapshot)
    if snapshot.layout.upgrade.by_kubeadm:
        pending = snapshot.control_plane if steps[1:] else {name for turn in plan.rounds for name in turn.nodes}
        outdated = outdated_kubelets(snapshot, steps[-1].kubernetes)
        discard = options.discard_changes
        refusals += refuse_kubeadm_upgrade(cluster, snapshot, pending, outdated, discard=discard, resumed=plan.begun)
    else:
        refusals += refuse_changed_settings(cluster.spec, snapshot)
    if steps[-1].back:  # a node added since the upgrade has the new kubelet, which is rolled back first
        facts = replace(facts, kubelets={name: at for name, at in facts.kubelets.items() if name not in snapshot.nodes})
    for step in steps:
        refusals += refuse_by_api(facts, step.kubernetes)
        refusals += refuse_binaries(cluster, snapshot, step)
    remarks += [f"load balancer {name} is not serving" for name in sorted(gate.spare_balancers(snapshot))]
    kubelets = () if options.only else outdated_kubelets(snapshot, steps[-1].kubernetes)
    if kubelets and steps[-1].emulates:  # no kubelet may be newer than the version that an API server emulates
        remarks.append("kubelets are upgraded when the upgrade is finalized")
        kubelets = ()
    refusals += refuse_runtimes(snapshot, steps[-1].kubernetes)
    remarks += _runtime_remarks(snapshot, steps[-1].kubernetes, kubelets)
    refusals += refuse_bare_pods(facts.pods, kubelets)
    budgets = budgets_on(facts.budgets, kubelets)
    remarks += budget_warnings(budgets)
    if not options.no_backup and not cluster.spec.backup_store:
        remarks.append("no backup location is configured: set backup_store, or pass --no-backup to upgrade rolling")
    return snapshot, replace(
        plan,
        then=steps[1:],
        refusals=tuple(dict.fromkeys(refusals)),
        remarks=tuple(remarks),
        kubelets=kubelets,
        budgets=budgets,
        programs="kubelet" if snapshot.layout.upgrade.by_kubeadm else plan.programs,
    )


def with_newer_patch(cluster: Cluster, plan: UpgradePlan) -> UpgradePlan:
    """Add a remark to the plan if the source of binaries has a newer patch release."""
    newest = newest_patch(plan.target.kubernetes, cluster.spec.artifacts_source)
    if newest is None or newest <= plan.target.kubernetes:
        return plan
    return replace(plan, remarks=(*plan.remarks, f"Kubernetes {newest} is available: --to {newest}"))


def _runtime_remarks(snapshot: Snapshot, kubernetes: Version, kubelets: Collection[str]) -> Iterator[str]:
    """Report the nodes that get a new containerd, or keep one that is older than Kubernetes recommends."""
    alike: dict[str, list[str]] = {}
    for name in outdated_runtimes(snapshot, kubernetes):
        how = "is installed with the kubelet" if name in kubelets else "is installed by cpkit reconfigure"
        alike.setdefault(f"containerd {version_table().minor(kubernetes).containerd} {how}", []).append(name)
    for finding in kept_runtimes(snapshot, kubernetes):
        if finding.level == "warn":
            alike.setdefault(f"{finding.text}. {finding.hint}", []).append(finding.node)
    yield from (f"{join(names)}: {text}" for text, names in alike.items())


def _choose_target(spec: ClusterSpec, snapshot: Snapshot, options: UpgradeOptions) -> Target:
    if options.aim == "finalize":
        return finalize_target(spec, snapshot)
    if options.aim == "rollback":
        return rollback_target(spec, snapshot, to=options.to, etcd=options.etcd)
    return upgrade_target(spec, snapshot, to=options.to, etcd=options.etcd, rollback_safe=options.rollback_safe)


def plan_with_retries(
    cluster: Cluster, options: UpgradeOptions, target: Target | None = None
) -> tuple[Snapshot, UpgradePlan]:
    """Plan the upgrade, retrying for a while if all refusals are transient. Raise those that remain."""

    def is_final(planned: tuple[Snapshot, UpgradePlan]) -> bool:
        refusals = planned[1].refusals
        return not refusals or not all(refusal.transient for refusal in refusals)

    snapshot, plan = wait_for(lambda: read_and_plan(cluster, options, target), is_final, timeout=GATE_TIMEOUT)
    raise_refusals(plan.refusals, "cpkit upgrade plan")
    return snapshot, plan


def format_upgrade_plan(plan: UpgradePlan) -> list[str]:
    """Describe a plan: its steps in order, then warnings and refusals."""
    steps = [(f"{join(one.components)} on {', '.join(one.nodes)}", one.why) for one in plan.rounds]
    steps += [(f"repeat these steps for {target}", "one minor version at a time") for target in plan.then]
    if plan.kubelets:
        kubelets, back = f"{plan.programs} on {', '.join(plan.kubelets)}", plan.target.back
        together = plan.rounds and plan.rounds[-1].components == CONTROLLERS.components and not back
        how = "; on control-plane nodes, together with the controllers" if together else ""
        steps.insert(0 if back else len(steps), (kubelets, f"each node is drained first{how}"))
    lines = [_format_headline(plan), ""]
    lines += [f"The etcd downgrade to {plan.cancels} is canceled first."] if plan.cancels else []
    lines += ["In this order, one node at a time:"] if steps else []
    for number, (what, why) in enumerate(steps, 1):
        lines += [f"  {number}. {what}", f"     {why}"]
    lines += [f"Not included in this run: {', '.join(plan.left)}"] if plan.left else []
    lines += [f"▲ {remark}" for remark in plan.remarks]
    return lines + format_refusals(plan.refusals)


def _format_headline(plan: UpgradePlan) -> str:
    if plan.refusals:
        state = "refused"
    elif not plan.todo:
        state = "nothing to do"
    elif plan.target.verb == "Finalize":
        state = "ready to finalize, after which you cannot roll back"
    else:
        what = "rollback" if plan.target.back else "upgrade"
        state = f"ready to resume the {what}" if plan.begun else f"ready to {'roll back' if plan.target.back else what}"
    blocked = ", with drains blocked by PodDisruptionBudgets" if plan.budgets and not plan.refusals else ""
    return f"{plan.cluster}: {state}{blocked} (target: {(plan.target, *plan.then)[-1]})"
