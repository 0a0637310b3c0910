"""Plan an upgrade: its target, order and refusals, and when a node is done."""

from dataclasses import replace
from itertools import product

import pytest

from cpkit.change.components import Target, Verb
from cpkit.change.refusals import require_inventory_versions
from cpkit.change.rolling import BRING_BACK, pending_nodes
from cpkit.errors import Refused, UsageError
from cpkit.inventory.spec import ClusterSpec
from cpkit.layout.model import COMPONENTS
from cpkit.layout.native import NATIVE
from cpkit.operations.upgrade.passes import has_target, upgrade_passes
from cpkit.operations.upgrade.plan import UpgradePlan, plan_upgrade
from cpkit.operations.upgrade.refusals import refuse_changed_settings
from cpkit.operations.upgrade.target import inventory_versions, upgrade_target
from cpkit.snapshot.model import Component, Probe, Snapshot, Unit
from cpkit.versions import Version, version_table
from tests.unit.cases import cases
from tests.unit.health_snapshots import Edit, captured, host, snapshot_with, unreachable

NODES = ("cp1", "cp2", "cp3")
NEXT = Target(Version(1, 37, 2), Version(3, 7, 3))
SPEC = ClusterSpec(cluster_name="prod", cluster_endpoint="192.0.2.1")
LEADER = "cp2"


def cluster_at(
    kubernetes: str = "1.36.3", etcd: str = "3.6.16", *edits: Edit, before: str = "/", **overrides: str
) -> Snapshot:
    """Return a healthy cluster at these versions; `cp1_etcd="3.7.3"` differs, "1.37.2 as 1.36" emulates."""
    snapshot = snapshot_with(*edits) if edits else captured("healthy")
    nodes = dict(snapshot.nodes)
    for name in NODES:
        host = nodes[name].host
        if host is None:
            continue
        versions = {component: etcd if component == "etcd" else kubernetes for component in COMPONENTS}
        versions |= {
            component: overrides[key]
            for component in COMPONENTS
            if (key := f"{name}_{component.replace('-', '_')}") in overrides
        }
        components = {
            component: component_at(version, before.split("/")[component == "etcd"])
            for component, version in versions.items()
        }
        nodes[name] = replace(nodes[name], host=replace(host, components=components))
    leader = snapshot.etcd.statuses[LEADER].id
    statuses = {
        name: status if status.error else replace(status, leader=leader)
        for name, status in snapshot.etcd.statuses.items()
    }
    return replace(snapshot, nodes=nodes, etcd=replace(snapshot.etcd, statuses=statuses))


def component_at(version: str, before: str) -> Component:
    number, _, emulates = version.partition(" as ")
    return Component(number, number, emulates, emulates, before=before)


def rules(plan: UpgradePlan) -> set[tuple[str, str]]:
    return {(refusal.rule, refusal.node) for refusal in plan.refusals}


def target(kubernetes: str, etcd: str = "3.6.16", emulates: str = "", verb: Verb = "Upgrade") -> Target:
    return Target(Version.parse(kubernetes), Version.parse(etcd), emulates, verb)


# Target


@cases(
    ("to", "etcd", "expected"),
    [
        ("1.37.2", "", ("1.37.2", "3.7.3")),
        ("v1.37.2", "", ("1.37.2", "3.7.3")),
        ("1.37", "", (str(version_table().minors["1.37"].kubernetes), str(version_table().minors["1.37"].etcd))),
        ("1.37.2", "3.6.16", ("1.37.2", "3.6.16")),
        ("1.36.8", "", ("1.36.8", "3.6.18")),
        ("1.36.5", "", ("1.36.5", "3.6.16")),
        ("", "", ("1.36.3", "3.6.16")),
        ("", "3.7.3", ("1.36.3", "3.7.3")),
    ],
)
def test_the_target_is_the_requested_version_with_the_etcd_that_fits_it(
    to: str, etcd: str, expected: tuple[str, str]
) -> None:
    assert upgrade_target(SPEC, cluster_at(), to=to, etcd=etcd) == target(*expected)


def test_etcd_is_not_downgraded_unless_requested() -> None:
    assert upgrade_target(SPEC, cluster_at(etcd="3.7.3"), to="1.36.4").etcd == Version(3, 7, 3)
    assert upgrade_target(SPEC, cluster_at(cp3_etcd="3.7.3"), to="1.36.4").etcd == Version(3, 7, 3)


def test_the_etcd_version_of_the_inventory_is_used() -> None:
    named = SPEC.model_copy(update={"cluster_etcd_version": "3.6.14"})
    assert upgrade_target(named, cluster_at(), to="1.37").etcd == Version(3, 6, 14)


@cases(
    ("named", "etcd", "written"),
    [("auto", "", None), ("", "", "auto"), ("", "3.6.16", None), ("", "3.6.17", "3.6.17"), ("3.6.14", "", None)],
)
def test_an_upgrade_leaves_an_inventory_that_means_its_etcd(named: str, etcd: str, written: str | None) -> None:
    spec = SPEC.model_copy(update={"cluster_etcd_version": named})
    chosen = upgrade_target(spec, cluster_at(), to="1.36.8", etcd=etcd)
    wanted = inventory_versions(spec, chosen)
    assert wanted.get("cluster_etcd_version") == written
    assert spec.model_copy(update=wanted).etcd == chosen.etcd


@cases("to", ["1.99", "1.99.1", "1.2", "37", "1.37.x", "1.37.2.1", "latest"])
def test_an_invalid_or_unsupported_version_is_a_usage_error(to: str) -> None:
    with pytest.raises(UsageError):
        upgrade_target(SPEC, cluster_at(), to=to)


def test_the_option_for_etcd_takes_nothing_but_a_version() -> None:
    with pytest.raises(UsageError, match="'auto' is not a version"):
        upgrade_target(SPEC, cluster_at(), etcd="auto")


def test_an_etcd_too_old_for_the_minor_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match=r"etcd 3\.6\.10 is older than 3\.6\.11"):
        upgrade_target(SPEC, cluster_at(), to="1.37", etcd="3.6.10")


# Order


def test_etcd_and_api_servers_are_first_then_controllers_each_with_the_leader_last() -> None:
    plan = plan_upgrade(cluster_at(), NEXT)
    assert [step.components for step in plan.rounds] == [
        ("etcd", "kube-apiserver"),
        ("kube-controller-manager", "kube-scheduler"),
    ]
    assert {step.nodes for step in plan.rounds} == {("cp1", "cp3", "cp2")}
    assert all(step.why for step in plan.rounds)
    assert plan.refusals == ()
    assert not plan.begun


def test_a_pass_with_nothing_to_do_is_not_in_the_plan() -> None:
    assert [step.components for step in plan_upgrade(cluster_at(), target("1.36.4")).rounds] == [
        step.components for step in NATIVE.upgrade.groups[1:]
    ]
    assert [step.components for step in plan_upgrade(cluster_at(), target("1.36.3", "3.7.3")).rounds] == [
        NATIVE.upgrade.groups[0].components
    ]
    assert plan_upgrade(cluster_at(), target("1.36.3")).rounds == ()


@cases("new", list(product((False, True), repeat=3)))
def test_an_interrupted_upgrade_resumes_with_the_remaining_nodes(new: tuple[bool, ...]) -> None:
    overrides = {f"{name}_etcd": "3.7.3" for name, done in zip(NODES, new, strict=True) if done}
    plan = plan_upgrade(cluster_at(**overrides), NEXT)
    assert plan.rounds[0].components == (("kube-apiserver",) if all(new) else ("etcd", "kube-apiserver"))
    overrides |= {name.replace("etcd", "kube_apiserver"): "1.37.2" for name in overrides}
    left = [name for name in ("cp1", "cp3", "cp2") if f"{name}_etcd" not in overrides]
    rounds = plan_upgrade(cluster_at(**overrides), NEXT).rounds
    assert [list(step.nodes) for step in rounds if "etcd" in step.components] == ([left] if left else [])
    assert plan.begun == (0 < sum(new) < 3)
    assert plan.refusals == ()


def test_the_plan_lists_current_and_target_version_of_each_component() -> None:
    plan = plan_upgrade(cluster_at(cp1_kube_apiserver="1.37.2"), NEXT)
    versions = {
        (change.node, change.component): (change.running, change.target, change.done) for change in plan.changes
    }
    assert len(versions) == 12
    assert versions["cp1", "kube-apiserver"] == ("1.37.2", "1.37.2", True)
    assert versions["cp2", "kube-apiserver"] == ("1.36.3", "1.37.2", False)
    assert versions["cp3", "etcd"] == ("3.6.16", "3.7.3", False)


# When a node is done


@cases(
    ("running", "selected", "done"),
    [
        ("1.37.2", "1.37.2", True),
        ("1.36.3", "1.37.2", False),  # selected, not restarted: a run that was killed in between
        ("1.37.2", "1.36.3", False),  # the next start would go back
        ("", "1.37.2", False),
        ("1.37.2", "", False),
    ],
)
def test_a_node_is_done_when_it_runs_the_version_and_will_after_a_restart(
    running: str, selected: str, *, done: bool
) -> None:
    def edit(raw: dict[str, dict[str, dict[str, object]]]) -> None:
        host(raw, "cp1")["components"]["kube-apiserver"] = {"running": running, "selected": selected}

    assert has_target(snapshot_with(edit), "cp1", "kube-apiserver", NEXT) is done


def test_only_chosen_nodes_are_touched_and_controllers_wait_for_all_api_servers() -> None:
    plan = plan_upgrade(cluster_at(), NEXT, only={"cp1"})
    assert [(step.components, step.nodes) for step in plan.rounds] == [(("etcd", "kube-apiserver"), ("cp1",))]
    assert plan.left == ("Upgrade the controllers",)
    others_done = cluster_at(cp2_kube_apiserver="1.37.2", cp3_kube_apiserver="1.37.2")
    plan = plan_upgrade(others_done, NEXT, only={"cp1"})
    assert [step.components for step in plan.rounds][-1] == ("kube-controller-manager", "kube-scheduler")
    assert plan.left == ()


def test_nothing_is_left_to_do_when_all_run_the_target() -> None:
    snapshot = cluster_at("1.37.2", "3.7.3")
    assert all(pending_nodes(change, snapshot) == () for change in upgrade_passes(snapshot, NEXT))


def visits(snapshot, wanted, kubelets):
    passes = upgrade_passes(snapshot, wanted, kubelets=kubelets)
    return [(change.name, change.hosts, change.drains, change.disruptive) for change in passes]


def test_an_upgrade_visits_a_control_plane_node_twice_and_a_worker_once():
    assert visits(cluster_at(), NEXT, (*NODES, "wk1")) == [
        ("Upgrade etcd and kube-apiserver", None, False, True),
        ("Upgrade the controllers and kubelet", NODES, True, True),
        ("Upgrade the controllers", None, False, True),  # for nodes without an outdated kubelet
        ("Upgrade kubelet", ("wk1",), True, False),
    ]


def test_kubelets_are_upgraded_alone_if_the_controllers_are_done():
    assert visits(cluster_at("1.37.2", "3.7.3"), NEXT, NODES)[-2:] == [
        ("Upgrade the controllers", None, False, True),
        ("Upgrade kubelet", NODES, True, False),
    ]


def test_a_rollback_changes_one_component_at_a_time_and_kubelets_first():
    back = replace(target("1.36.3"), verb="Roll back")
    assert [name for name, *_ in visits(cluster_at("1.37.2", "3.7.3"), back, NODES)] == [
        f"Roll back {name}" for name in ("kubelet", "the controllers", "kube-apiserver", "etcd")
    ]


# Refusals


@pytest.mark.parametrize("component", COMPONENTS[1:])
def test_a_minor_is_not_skipped_by_any_component(component: str) -> None:
    overrides = {f"cp2_{component.replace('-', '_')}": "1.35.4"}
    assert rules(plan_upgrade(cluster_at(**overrides), NEXT)) == {("skip", "cp2")}


@pytest.mark.parametrize("component", COMPONENTS[1:])
def test_kubernetes_is_not_downgraded_by_a_minor(component: str) -> None:
    overrides = {f"cp3_{component.replace('-', '_')}": "1.37.2"}
    plan = plan_upgrade(cluster_at(**overrides), target("1.36.3"))
    assert rules(plan) == {("downgrade", "cp3")}
    assert "--rollback-safe" in plan.refusals[0].hint


def test_a_patch_version_may_be_downgraded() -> None:
    plan = plan_upgrade(cluster_at("1.36.5", "3.6.18"), target("1.36.3", "3.6.16"))
    assert plan.refusals == ()
    assert len(plan.rounds) == 3


def test_etcd_is_not_downgraded_by_a_minor_and_skips_none() -> None:
    assert rules(plan_upgrade(cluster_at(cp1_etcd="3.7.3"), target("1.36.3", "3.6.16"))) == {("downgrade", "cp1")}
    assert rules(plan_upgrade(cluster_at(cp1_etcd="3.5.26"), NEXT)) == {("skip", "cp1")}


@pytest.mark.parametrize(("now", "refused"), [("3.6.10", True), ("3.6.11", False), ("3.6.16", False)])
def test_etcd_needs_a_recent_patch_before_the_next_minor(now: str, *, refused: bool) -> None:
    plan = plan_upgrade(cluster_at(cp2_etcd=now), NEXT)
    assert rules(plan) == ({("etcd.floor", "cp2")} if refused else set())
    assert all(f"--etcd-version {version_table().minors['1.36'].etcd}" in refusal.hint for refusal in plan.refusals)


def test_an_old_etcd_may_be_upgraded_to_that_patch() -> None:
    assert plan_upgrade(cluster_at(etcd="3.6.5"), target("1.36.3", "3.6.16")).refusals == ()


def test_an_unreachable_node_is_unknown_and_blocks_the_upgrade() -> None:
    plan = plan_upgrade(cluster_at("1.36.3", "3.6.16", unreachable("cp3")), NEXT)
    assert ("known", "cp3") in rules(plan)
    assert all(refusal.unknown for refusal in plan.refusals if refusal.rule == "known")


def test_no_upgrade_begins_on_an_unhealthy_cluster() -> None:
    def api_unhealthy(raw: dict[str, dict[str, dict[str, object]]]) -> None:
        host(raw, "cp3")["probes"]["readyz"]["status"] = 500

    assert ("gate: api.ready", "cp3") in rules(plan_upgrade(cluster_at("1.36.3", "3.6.16", api_unhealthy), NEXT))


def test_settings_that_all_api_servers_share_are_not_changed_by_an_upgrade() -> None:
    snapshot = captured("healthy")
    assert not list(refuse_changed_settings(SPEC, snapshot))
    renamed = SPEC.model_copy(update={"cluster_dns_domain": "other.local"})
    refusals = list(refuse_changed_settings(renamed, snapshot))
    assert {(refusal.rule, refusal.node) for refusal in refusals} == {("fixed", node) for node in NODES}
    assert "service-account-issuer" in refusals[0].text


def test_a_node_that_is_unhealthy_during_an_upgrade_comes_next() -> None:
    def api_unhealthy(raw: dict[str, dict[str, dict[str, object]]]) -> None:
        host(raw, "cp1")["probes"]["readyz"]["status"] = 500

    plan = plan_upgrade(cluster_at("1.36.3", "3.7.3", api_unhealthy), NEXT)
    assert plan.rounds[0].nodes[0] == "cp1"
    assert plan.refusals == (), "the upgrade fixes it"


def stopped(node: str, *, selected: str, kept: bool) -> Snapshot:
    """Return a cluster with a stopped API server, after an interrupted change (`kept`) or for another reason."""
    snapshot = cluster_at()
    facts = snapshot.nodes[node]
    assert facts.host is not None
    units = {**facts.host.units, "kube-apiserver": Unit("activating", "auto-restart")}
    probes = {**facts.host.probes, "readyz": Probe(error="Connection refused")}
    components = {**facts.host.components, "kube-apiserver": Component("", selected)}
    host = replace(facts.host, units=units, probes=probes, components=components, kept_change=kept)
    return replace(snapshot, nodes={**snapshot.nodes, node: replace(facts, host=host)})


@cases("kept", [True, False])
@cases("to", ["1.36.99", "1.36.4", "1.37.2"])
def test_a_node_with_a_stopped_api_server_comes_first(to: str, *, kept: bool) -> None:
    plan = plan_upgrade(stopped("cp3", selected="1.36.99", kept=kept), target(to))
    assert plan.refusals == ()
    assert (plan.rounds[0].name, plan.rounds[0].nodes) == (BRING_BACK.name, ("cp3",))
    assert plan.rounds[1].components[-1] == "kube-apiserver"
    assert plan.rounds[1].nodes[0] == "cp3"


def test_an_interrupted_change_is_finished_even_at_the_target_version() -> None:
    snapshot = cluster_at()
    facts = snapshot.nodes["cp1"]
    assert facts.host is not None
    host = replace(facts.host, kept_change=True)
    plan = plan_upgrade(replace(snapshot, nodes={**snapshot.nodes, "cp1": replace(facts, host=host)}), target("1.36.3"))
    assert [(step.name, step.nodes) for step in plan.rounds] == [(BRING_BACK.name, ("cp1",))]


@pytest.mark.parametrize(("old", "new"), [("1.35", "1.36"), ("1.36", "1.37")])
def test_every_supported_minor_can_be_upgraded_to_the_next(old: str, new: str) -> None:
    rows = version_table().minors
    snapshot = cluster_at(str(rows[old].kubernetes), str(rows[old].etcd))
    assert plan_upgrade(snapshot, upgrade_target(SPEC, snapshot, to=new)).refusals == ()


# What bootstrap does with a cluster of another version


def test_bootstrap_accepts_a_cluster_of_the_inventorys_version() -> None:
    require_inventory_versions(cluster_at())


@cases("component", COMPONENTS)
@cases(("running", "selected"), [("1.30.0", "1.30.0"), ("", "1.30.0")])
def test_bootstrap_refuses_a_cluster_of_another_version(component: str, running: str, selected: str) -> None:
    snapshot = cluster_at()
    facts = snapshot.nodes["cp3"]
    assert facts.host is not None
    components = {**facts.host.components, component: Component(running, selected)}
    nodes = {**snapshot.nodes, "cp3": replace(facts, host=replace(facts.host, components=components))}
    with pytest.raises(Refused, match=f"{component} is 1.30.0, but the inventory specifies") as refused:
        require_inventory_versions(replace(snapshot, nodes=nodes))
    assert (refused.value.node, "cpkit upgrade rolling" in refused.value.hint) == ("cp3", True)


def test_bootstrap_accepts_machines_where_nothing_has_started() -> None:
    snapshot = cluster_at()
    hosts = {name: facts.host for name, facts in snapshot.control_plane.items()}
    bare = {
        name: replace(snapshot.nodes[name], host=replace(host, components={})) for name, host in hosts.items() if host
    }
    require_inventory_versions(replace(snapshot, nodes={**snapshot.nodes, **bare}))
