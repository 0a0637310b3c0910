"""Plan an upgrade: what is done on which nodes in which order, and what forbids it."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Literal

from cpkit.backup.keys import EncryptWith
from cpkit.binaries.fetch import newest_patch
from cpkit.change.components import (
    KUBERNETES,
    Round,
    Target,
    allowed_downgrade,
    component_on_node,
    groups_of,
)
from cpkit.change.drain import budget_warnings
from cpkit.change.kubelets import outdated_kubelets
from cpkit.change.refusals import (
    Refusal,
    format_refusals,
    raise_refusals,
    refuse_bare_pods,
    refuse_runtimes,
)
from cpkit.change.rolling import GATE_TIMEOUT, Pass, pending_nodes
from cpkit.change.workloads import ClosedBudget, budgets_on
from cpkit.errors import UsageError, require_known
from cpkit.health import gate
from cpkit.health.runtime import kept_runtimes, outdated_runtimes
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.spec import ClusterSpec
from cpkit.operations.upgrade.api_facts import advise, read_api_facts, refuse_by_api
from cpkit.operations.upgrade.kubeadm import refuse_kubeadm_upgrade
from cpkit.operations.upgrade.passes import has_target, pass_name, upgrade_passes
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
    """The version of a component on a node, and the one it is to have."""

    node: str
    component: str
    running: str  # empty when it is unknown
    target: str
    done: bool
    emulates: str = ""
    will_emulate: str = ""


@dataclass(frozen=True)
class UpgradePlan:
    """What an upgrade would do, and what forbids it."""

    cluster: str
    target: Target
    changes: tuple[ComponentChange, ...]
    rounds: tuple[Round, ...]
    refusals: tuple[Refusal, ...]
    begun: bool  # some nodes have the target already: an earlier run was interrupted
    remarks: tuple[str, ...] = ()
    left: tuple[str, ...] = ()  # passes that --only leaves for another run
    then: tuple[Target, ...] = ()  # further minors, each planned anew when its turn comes
    cancels: str = ""  # the minor of an enabled downgrade of etcd that does not lead to the target
    kubelets: tuple[str, ...] = ()  # the Nodes that follow the control plane
    budgets: tuple[ClosedBudget, ...] = ()  # that the drains would have to wait for
    programs: str = "kubelet and kube-proxy"  # which they get; kubeadm runs kube-proxy in Pods

    @property
    def todo(self) -> bool:
        return bool(self.rounds or self.cancels or self.then or self.kubelets)


def plan_upgrade(snapshot: Snapshot, target: Target, only: Collection[str] = ()) -> UpgradePlan:
    """Plan one step on the cluster as it is now."""
    passes = upgrade_passes(snapshot, target, only)
    rounds = tuple(made for each in passes if (made := _make_round(each, target, snapshot)).nodes)
    components = [component for group in groups_of(snapshot) for component in group.components]
    pairs = [(node, component) for node in snapshot.control_plane for component in components]
    changes = tuple(_component_change(snapshot, node, component, target) for node, component in pairs)
    refusals = [each for pair in pairs for each in refuse_version(snapshot, *pair, target)]
    if rounds:
        refusals += refuse_closed_gate(snapshot, rounds[0].nodes[0])
    names = {each.name for each in passes}
    enabled = allowed_downgrade(snapshot) if "etcd" in components else ""
    return UpgradePlan(
        cluster=snapshot.plan.cluster,
        target=target,
        changes=changes,
        rounds=rounds,
        refusals=tuple(refusals),
        begun=any(
            len({each.done for each in changes if each.component in part}) > 1 for part in (["etcd"], KUBERNETES)
        ),
        left=tuple(name for group in groups_of(snapshot) if (name := pass_name(group, target)) not in names),
        cancels=enabled if enabled != target.etcd.series else "",
    )


def _component_change(snapshot: Snapshot, node: str, component: str, target: Target) -> ComponentChange:
    found, done = component_on_node(snapshot, node, component), has_target(snapshot, node, component, target)
    wanted, will_emulate = str(target.of(component)), target.emulated_by(component)
    return ComponentChange(node, component, found.running, wanted, done, found.emulates, will_emulate)


def _make_round(each: Pass, target: Target, snapshot: Snapshot) -> Round:
    group = next((group for group in groups_of(snapshot) if group.components == each.components), None)
    if group is None:
        why = "started first; an interrupted change is finished or undone"
        return Round(each.name, pending_nodes(each, snapshot), why, ("stopped services",))
    why = group.why_back if target.back else group.why
    return Round(each.name, pending_nodes(each, snapshot), why, group.components)


@dataclass(frozen=True)
class UpgradeOptions:
    """What the user asked for."""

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
    discard_changes: bool = False  # that kubeadm's upgrade would undo


def read_and_plan(
    cluster: Cluster, options: UpgradeOptions, target: Target | None = None
) -> tuple[Snapshot, UpgradePlan]:
    """Read the cluster and plan the first step to what the user asked for, with what forbids any of the steps."""
    require_known(options.only, [node.name for node in cluster.control_plane], "a control-plane node")
    if options.to:
        version_table().meant(options.to)  # a wrong one is refused before any machine is asked
    snapshot = collect(cluster)
    steps = upgrade_chain(snapshot, target or _choose_target(cluster.spec, snapshot, options))
    if options.only and snapshot.plan.layout == "kubeadm":
        raise UsageError("--only works where cpkit runs the control plane, and here kubeadm does")
    if options.only and len(steps) > 1:
        raise UsageError("--only goes one minor", hint=f"First: --to {steps[0].kubernetes}")
    plan, facts = plan_upgrade(snapshot, steps[0], options.only), read_api_facts(cluster)
    refusals, remarks = [*plan.refusals], [*advise(facts, steps[-1].kubernetes)]
    refusals += refuse_silent_workers(snapshot)
    if snapshot.plan.layout == "kubeadm":
        pending = snapshot.control_plane if steps[1:] else {name for turn in plan.rounds for name in turn.nodes}
        outdated = outdated_kubelets(snapshot, steps[-1].kubernetes)
        discard = options.discard_changes
        refusals += refuse_kubeadm_upgrade(cluster, snapshot, pending, outdated, discard=discard, resumed=plan.begun)
    else:
        refusals += refuse_changed_settings(cluster.spec, snapshot)
    if steps[-1].back:  # a node that was added since the upgrade has its kubelet; that goes back first
        facts = replace(facts, kubelets={name: at for name, at in facts.kubelets.items() if name not in snapshot.nodes})
    for step in steps:
        refusals += refuse_by_api(facts, step.kubernetes)
        refusals += refuse_binaries(cluster, snapshot, step)
    remarks += [f"the load balancer {name} does not serve" for name in sorted(gate.spare_balancers(snapshot))]
    kubelets = () if options.only else outdated_kubelets(snapshot, steps[-1].kubernetes)
    if kubelets and steps[-1].emulates:  # no kubelet may be newer than an API server behaves
        remarks.append("kubelets follow when the upgrade is finalized")
        kubelets = ()
    refusals += refuse_runtimes(snapshot, steps[-1].kubernetes)
    remarks += _runtime_remarks(snapshot, steps[-1].kubernetes, kubelets)
    refusals += refuse_bare_pods(facts.pods, kubelets)
    budgets = budgets_on(facts.budgets, kubelets)
    remarks += budget_warnings(budgets)
    if not options.no_backup and not cluster.spec.backup_store:
        remarks.append("no backup is configured: set backup_store, or pass --no-backup to upgrade rolling")
    return snapshot, replace(
        plan,
        then=steps[1:],
        refusals=tuple(dict.fromkeys(refusals)),
        remarks=tuple(remarks),
        kubelets=kubelets,
        budgets=budgets,
        programs="kubelet" if snapshot.plan.layout == "kubeadm" else plan.programs,
    )


def with_newer_patch(cluster: Cluster, plan: UpgradePlan) -> UpgradePlan:
    """The plan with a remark, if the source of binaries says that its minor has a newer patch."""
    newest = newest_patch(plan.target.kubernetes, cluster.spec.artifacts_source)
    if newest is None or newest <= plan.target.kubernetes:
        return plan
    return replace(plan, remarks=(*plan.remarks, f"Kubernetes {newest} is released: --to {newest}"))


def _runtime_remarks(snapshot: Snapshot, kubernetes: Version, kubelets: Collection[str]) -> Iterator[str]:
    """Which Nodes get another containerd with their kubelet, or keep one that is older than Kubernetes wants."""
    alike: dict[str, list[str]] = {}
    for name in outdated_runtimes(snapshot, kubernetes):
        how = "comes with the kubelet" if name in kubelets else "is installed by cpkit reconfigure"
        alike.setdefault(f"containerd {version_table().minor(kubernetes).containerd} {how}", []).append(name)
    for each in kept_runtimes(snapshot, kubernetes):
        if each.level == "warn":
            alike.setdefault(f"{each.text}. {each.hint}", []).append(each.node)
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
    """Plan anew for a while as long as only transient reasons forbid it; raise what still does."""

    def is_final(planned: tuple[Snapshot, UpgradePlan]) -> bool:
        refusals = planned[1].refusals
        return not refusals or not all(each.transient for each in refusals)

    snapshot, plan = wait_for(lambda: read_and_plan(cluster, options, target), is_final, timeout=GATE_TIMEOUT)
    raise_refusals(plan.refusals, "cpkit upgrade plan")
    return snapshot, plan


def format_upgrade_plan(plan: UpgradePlan) -> list[str]:
    """What is done on which nodes in which order, what to look at, and what forbids it."""
    lines = [_format_headline(plan), ""]
    lines += [f"First etcd's downgrade to {plan.cancels} is cancelled."] if plan.cancels else []
    lines += ["In this order, one node at a time:"] if plan.rounds else []
    for number, each in enumerate(plan.rounds, 1):
        lines += [f"  {number}. {join(each.components)} on {', '.join(each.nodes)}", f"     {each.why}"]
    lines += [f"Then all of it to {target}" for target in plan.then]
    if plan.kubelets:
        lines += [f"Then {plan.programs} on {', '.join(plan.kubelets)}", "     each node is drained first"]
    lines += [f"Left for another run: {', '.join(plan.left)}"] if plan.left else []
    lines += [f"▲ {remark}" for remark in plan.remarks]
    return lines + format_refusals(plan.refusals)


def _format_headline(plan: UpgradePlan) -> str:
    if plan.refusals:
        state = "refused"
    elif not plan.todo:
        state = "nothing to do"
    elif plan.target.verb == "Finalize":
        state = "finalizes the upgrade, after which only a backup leads back"
    else:
        what = "a rollback" if plan.target.back else "an upgrade"
        state = f"resumes {what} that was interrupted" if plan.begun else what
    blocked = ", with drains blocked by PodDisruptionBudgets" if plan.budgets and not plan.refusals else ""
    return f"{plan.cluster} to {(plan.target, *plan.then)[-1]}: {state}{blocked}"
