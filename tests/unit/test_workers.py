"""Unreachable workers, and what a plan reports about drains."""

from pathlib import Path

import pytest

from cpkit.change.kubelets import drainable
from cpkit.change.refusals import refuse_taken_names
from cpkit.change.workloads import ClosedBudget, Pod
from cpkit.errors import Refused, Unreachable
from cpkit.inventory.cluster import Cluster, Endpoint
from cpkit.inventory.spec import ClusterSpec
from cpkit.operations.nodes.state import refuse_unreachable_but_alive
from cpkit.operations.rotate_ca import plan_ca_rotation
from cpkit.operations.upgrade import plan
from cpkit.operations.upgrade.api_facts import ApiFacts
from cpkit.operations.upgrade.refusals import refuse_silent_workers
from cpkit.output.upgrade import upgrade_json
from tests.unit.health_snapshots import Raw, captured, host, snapshot_with, unreachable


def not_ready(raw: Raw) -> None:
    for server in ("cp1", "cp2", "cp3"):
        host(raw, server)["kube_nodes"]["wk1"]["ready"] = False


def test_a_worker_is_given_up_only_once_its_kubelet_is_silent_as_well() -> None:
    with pytest.raises(Refused, match="its kubelet still reports"):
        refuse_unreachable_but_alive(snapshot_with(unreachable("wk1")), "wk1")
    refuse_unreachable_but_alive(snapshot_with(unreachable("wk1"), not_ready), "wk1")


def test_a_machine_does_not_get_the_name_of_a_node_that_is_another_machine() -> None:
    refuse_taken_names(captured("healthy"), ["wk1", "wk9"])
    with pytest.raises(Refused, match="wk1 is already registered"):
        refuse_taken_names(snapshot_with(lambda raw: raw["nodes"].pop("wk1")), ["wk1"])
    with pytest.raises(Refused, match="wk1 is already registered"):
        refuse_taken_names(snapshot_with(lambda raw: host(raw, "wk1")["units"].pop("kubelet")), ["wk1"])


def test_an_upgrade_does_not_begin_while_a_worker_does_not_answer() -> None:
    assert not list(refuse_silent_workers(captured("healthy")))
    (refusal,) = refuse_silent_workers(snapshot_with(unreachable("wk1")))
    assert refusal.node == "wk1"
    assert "cpkit node remove wk1" in refusal.hint


@pytest.mark.parametrize("drains", [True, False])
def test_a_bare_pod_refuses_an_upgrade_and_a_closed_budget_only_warns(monkeypatch, drains):
    """Both matter only if the run upgrades the kubelets."""
    pods = [Pod("shop", name, "wk1", controller, "Running") for name, controller in (("bare", ""), ("web", "1"))]
    budgets = [ClosedBudget("shop", "db", "wk1", "db-0"), ClosedBudget("shop", "db", "elsewhere", "db-1")]
    monkeypatch.setattr(plan, "collect", lambda _cluster: captured("healthy"))
    monkeypatch.setattr(plan, "read_api_facts", lambda _cluster: ApiFacts(pods=pods, budgets=budgets))
    spec = ClusterSpec(cluster_name="prod", cluster_endpoint="192.0.2.1")
    cluster = Cluster(Path("hosts.yml"), spec, (), (), Endpoint("192.0.2.1", 6443))
    report = upgrade_json(plan.read_and_plan(cluster, plan.UpgradeOptions("1.37", rollback_safe=not drains))[1])
    about_drains = [(one["rule"], one["node"]) for one in report["refusals"] if one["rule"] in {"pods", "budgets"}]
    assert about_drains == [("pods", "wk1")] * drains
    assert report["budgets"] == [{"namespace": "shop", "name": "db", "node": "wk1", "pod": "db-0"}] * drains
    assert any("shop/db" in remark for remark in report["remarks"]) is drains


def test_a_node_is_drained_as_long_as_its_kubelet_can_terminate_pods():
    def stop(unit):
        return lambda raw: host(raw, "cp2")["units"].pop(unit)

    assert drainable(snapshot_with(stop("etcd"), stop("kube-apiserver")), ["cp2"]) == ["cp2"]
    assert not drainable(snapshot_with(stop("kubelet")), ["cp2"])
    assert not drainable(snapshot_with(unreachable("cp2")), ["cp2"]), "its Node object is Ready for another 50 s"
    assert not drainable(snapshot_with(not_ready), ["wk1"])


def test_a_ca_is_not_replaced_while_a_worker_would_not_get_the_new_one() -> None:
    snapshot = snapshot_with(unreachable("wk1"))
    with pytest.raises(Unreachable, match="would miss the new CA") as raised:
        plan_ca_rotation(snapshot, ("cluster",))
    assert "cpkit node remove wk1" in raised.value.hint
    assert plan_ca_rotation(snapshot, ("etcd",)).names == ("etcd",)
