"""Plan a rollback-safe upgrade: emulate the old minor, then finalize or roll back."""

from dataclasses import replace
from typing import TYPE_CHECKING, cast

import pytest

from cpkit.change.components import Target, allowed_downgrade
from cpkit.change.refusals import refuse_newer_kubelets, require_inventory_versions
from cpkit.change.rolling import pending_nodes
from cpkit.errors import Refused, UsageError
from cpkit.health.checks import judge
from cpkit.layout.native import CONTROLLERS
from cpkit.operations.nodes.state import refuse_unfinished_change
from cpkit.operations.upgrade.passes import group_pass, upgrade_passes
from cpkit.operations.upgrade.plan import plan_upgrade
from cpkit.operations.upgrade.target import finalize_target, rollback_target, upgrade_target
from cpkit.snapshot.model import Snapshot
from tests.unit.health_snapshots import Raw, host
from tests.unit.test_upgrade_plan import SPEC, cluster_at, rules, target

if TYPE_CHECKING:
    from cpkit.inventory.cluster import Cluster

EMULATING = "1.37.2 as 1.36"
BEFORE = "1.36.3/3.6.14"
AFTER = SPEC.model_copy(update={"cluster_kubernetes_version": "1.37.2", "cluster_emulated_version": "1.36"})
NEW = target("1.37.2", emulates="1.36")


def emulating(**overrides: str) -> Snapshot:
    return cluster_at(EMULATING, before=BEFORE, **overrides)


# Upgrade


def test_a_rollback_safe_upgrade_emulates_the_current_minor_and_keeps_etcd() -> None:
    assert upgrade_target(SPEC, cluster_at(), to="1.37.2", rollback_safe=True) == NEW
    assert upgrade_target(SPEC, cluster_at(), to="1.37.2", etcd="3.7.3", rollback_safe=True).etcd.series == "3.7"
    assert [step.components[0] for step in plan_upgrade(cluster_at(), NEW).rounds] == [
        "kube-apiserver",
        "kube-controller-manager",
    ]
    assert plan_upgrade(cluster_at(), NEW).refusals == ()


@pytest.mark.parametrize("interrupted", [{"cp1_kube_apiserver": EMULATING}, {"cp2_kube_scheduler": EMULATING}])
def test_an_interrupted_upgrade_keeps_emulating_with_and_without_the_flag(interrupted: dict[str, str]) -> None:
    assert upgrade_target(SPEC, cluster_at(**interrupted), to="1.37.2", rollback_safe=True) == NEW
    if "cp1_kube_apiserver" in interrupted:
        assert upgrade_target(SPEC, cluster_at(**interrupted), to="1.37.2").emulates == "1.36"
    assert plan_upgrade(cluster_at(**interrupted), NEW).refusals == ()


def test_a_patch_upgrade_keeps_the_emulation() -> None:
    assert upgrade_target(AFTER, emulating(), to="1.37.3") == target("1.37.3", emulates="1.36")


def test_rollback_safe_is_for_a_new_minor_only() -> None:
    with pytest.raises(UsageError, match="only to minor upgrades"):
        upgrade_target(SPEC, cluster_at(), to="1.36.4", rollback_safe=True)
    assert ("emulation", "cp2") in rules(plan_upgrade(cluster_at(cp2_kube_apiserver="1.37.2"), NEW))


def test_the_next_minor_waits_until_the_previous_is_finalized() -> None:
    assert {rule for rule, _ in rules(plan_upgrade(emulating(), target("1.38.0")))} == {"emulation"}


@pytest.mark.parametrize(
    ("now", "after_restart", "done"),
    [("1.36", "1.36", True), ("", "1.36", False), ("1.36", "", False), ("", "", False)],
)
def test_a_node_is_done_when_it_emulates_and_will_after_a_restart(now: str, after_restart: str, *, done: bool) -> None:
    snapshot = cluster_at("1.37.2")
    host = snapshot.nodes["cp1"].host
    assert host is not None
    for component in ("kube-controller-manager", "kube-scheduler"):
        part = host.components[component]
        host.components[component] = type(part)(part.running, part.selected, now, after_restart)
    assert group_pass(CONTROLLERS, NEW).done(snapshot, "cp1") is done


# Finalize


def test_finalizing_keeps_the_versions_and_drops_the_emulation_api_servers_first() -> None:
    final = finalize_target(AFTER, emulating())
    assert (final, final.variables()["cluster_emulated_version"]) == (target("1.37.2", verb="Finalize"), "")
    plan = plan_upgrade(emulating(), final)
    assert [step.components[0] for step in plan.rounds] == ["kube-apiserver", "kube-controller-manager"]
    assert (plan.refusals, plan.rounds[0].name) == ((), "Finalize kube-apiserver")


def test_a_finalized_cluster_needs_at_most_its_inventory_changed() -> None:
    assert plan_upgrade(cluster_at("1.37.2"), finalize_target(AFTER, cluster_at("1.37.2"))).rounds == ()
    with pytest.raises(Refused, match="nothing to finalize"):
        finalize_target(SPEC, cluster_at())


def test_an_unfinished_upgrade_cannot_be_finalized() -> None:
    with pytest.raises(Refused, match=r"1\.36\.3, 1\.37\.2") as refused:
        finalize_target(AFTER, emulating(cp3_kube_scheduler="1.36.3"))
    assert "--rollback-safe" in refused.value.hint


# Roll back


def test_a_rollback_returns_to_the_previous_version_in_reverse_order() -> None:
    rollback = rollback_target(AFTER, emulating())
    assert rollback == target("1.36.3", verb="Roll back")
    plan = plan_upgrade(emulating(), rollback)
    assert [step.components[0] for step in plan.rounds] == ["kube-controller-manager", "kube-apiserver"]
    assert plan.refusals == ()
    assert all(not pending_nodes(change, cluster_at()) for change in upgrade_passes(cluster_at(), rollback))


@pytest.mark.parametrize("interrupted", [{"cp1_kube_scheduler": "1.36.3"}, {"cp3_kube_apiserver": "1.36.3"}])
def test_an_interrupted_rollback_resumes(interrupted: dict[str, str]) -> None:
    assert rollback_target(AFTER, emulating(**interrupted)) == target("1.36.3", verb="Roll back")
    assert plan_upgrade(emulating(**interrupted), rollback_target(AFTER, emulating(**interrupted))).refusals == ()


def test_a_finished_rollback_goes_no_further() -> None:
    assert rollback_target(AFTER, cluster_at(before=BEFORE)).kubernetes == target("1.36.3").kubernetes


def test_a_component_that_no_longer_emulates_cannot_be_rolled_back() -> None:
    plan = plan_upgrade(emulating(cp2_kube_apiserver="1.37.2"), target("1.36.3", verb="Roll back"))
    assert rules(plan) == {("downgrade", "cp2")}
    assert "cpkit restore etcd" in plan.refusals[0].hint


def test_only_rollback_downgrades_a_minor() -> None:
    plan = plan_upgrade(emulating(), target("1.36.3"))
    assert {refusal.hint for refusal in plan.refusals} == {
        "It emulates 1.36, so it can be rolled back: cpkit upgrade rollback"
    }


def test_a_patch_is_rolled_back_to_the_version_before_the_upgrade() -> None:
    spec = SPEC.model_copy(update={"cluster_kubernetes_version": "1.36.5"})
    snapshot = cluster_at("1.36.5", before="1.36.4/")
    assert rollback_target(spec, snapshot) == target("1.36.4", verb="Roll back")
    assert plan_upgrade(snapshot, rollback_target(spec, snapshot, to="1.36.3")).refusals == ()
    for before in ("", "1.36.5", "1.37.2", "1.35.4"):  # as after a failed upgrade, or after a rollback
        with pytest.raises(UsageError, match="no node records an upgrade from"):
            rollback_target(spec, cluster_at("1.36.5", before=f"{before}/"))


# etcd in a rollback


def test_etcd_is_rolled_back_with_kubernetes_if_its_minor_does_not_fit() -> None:
    snapshot = cluster_at(EMULATING, "3.7.3", before="1.36.3/3.6.16")
    rollback = rollback_target(AFTER, snapshot)
    assert rollback == target("1.36.3", "3.6.16", verb="Roll back")
    plan = plan_upgrade(snapshot, rollback)
    assert [step.components[0] for step in plan.rounds][-1] == "etcd"
    assert plan.refusals == ()


def test_etcd_is_still_rolled_back_after_a_run_was_interrupted() -> None:
    snapshot = cluster_at("1.36.3", "3.7.3", before="1.36.3/3.6.16")
    assert rollback_target(AFTER, snapshot) == target("1.36.3", "3.6.16", verb="Roll back")


def test_etcd_is_kept_when_only_a_patch_is_rolled_back() -> None:
    spec = SPEC.model_copy(update={"cluster_kubernetes_version": "1.36.5"})
    snapshot = cluster_at("1.36.5", "3.7.3", before="1.36.3/3.6.16")
    assert rollback_target(spec, snapshot) == target("1.36.3", "3.7.3", verb="Roll back")


def test_a_rollback_of_etcd_skips_no_minor() -> None:
    assert ("downgrade", "cp1") in rules(
        plan_upgrade(cluster_at(etcd="3.8.0"), target("1.36.3", "3.6.16", verb="Roll back"))
    )


def test_an_etcd_downgrade_to_another_version_is_cancelled() -> None:
    snapshot = downgrading(cluster_at(etcd="3.7.3"), "3.6.0")
    assert allowed_downgrade(snapshot) == "3.6"
    assert plan_upgrade(snapshot, target("1.36.3", "3.7.3")).cancels == "3.6"
    assert plan_upgrade(snapshot, target("1.36.3", "3.7.3")).todo
    assert not plan_upgrade(snapshot, target("1.36.3", "3.6.16", verb="Roll back")).cancels


def downgrading(snapshot: Snapshot, to: str) -> Snapshot:
    statuses = {name: replace(status, downgrade=to) for name, status in snapshot.etcd.statuses.items()}
    return replace(snapshot, etcd=replace(snapshot.etcd, statuses=statuses))


# Other commands


def test_health_warns_of_an_upgrade_that_is_not_finalized() -> None:
    def findings(snapshot: Snapshot, wanted: str) -> list[tuple[str, str]]:
        planned = replace(snapshot, plan=replace(snapshot.plan, emulates=wanted))
        return [(finding.level, finding.text) for finding in judge(planned, ["api.emulation"])]

    assert findings(cluster_at(), "") == [("ok", "no component emulates an older version")]
    ((level, text),) = findings(emulating(), "1.36")
    assert (level, "not finalized" in text) == ("warn", True)
    assert [level for level, _ in findings(emulating(cp1_kube_scheduler="1.36.3"), "")] == ["warn", "warn"]


def test_bootstrap_refuses_to_change_the_emulation() -> None:
    with pytest.raises(Refused, match="emulates"):
        require_inventory_versions(emulating())


def test_no_new_machine_joins_with_a_kubelet_that_is_newer_than_the_emulated_version() -> None:
    def join_wk2(snapshot: Snapshot) -> None:
        planned = replace(snapshot, plan=replace(snapshot.plan, kubernetes="1.37.2", emulates="1.36"))
        refuse_unfinished_change(cast("Cluster", None), planned, ["wk2"])

    def no_kubelet(raw: Raw) -> None:
        host(raw, "wk2")["components"]["kubelet"] = {}

    new = cluster_at(EMULATING, "3.6.16", no_kubelet)
    with pytest.raises(Refused, match=r"newer than Kubernetes 1\.36, which the API servers emulate") as refused:
        join_wk2(new)
    assert refused.value.node == "wk2"
    assert "cpkit upgrade finalize" in refused.value.hint
    refuse_newer_kubelets(replace(new, plan=replace(new.plan, kubernetes="1.37.2")), ["wk1"])  # it has the old one
    refuse_newer_kubelets(new, ["wk2"])  # as in a new cluster, where the others have the same one


def test_a_target_names_the_version_it_emulates() -> None:
    assert str(Target(NEW.kubernetes, NEW.etcd, "1.36")) == "Kubernetes 1.37.2 as 1.36, etcd 3.6.16"
