"""Judge workers that do not answer, and drains that do not end."""

import json
from pathlib import Path
from typing import Any, cast

import pytest

from cpkit.change import kubelets
from cpkit.change.kubelets import HeldPod, Pod
from cpkit.change.stage import refuse_taken_names
from cpkit.errors import CpkitError, Refused, Unreachable
from cpkit.inventory.spec import Cluster, ClusterSpec, Endpoint
from cpkit.operations.nodes.state import refuse_unreachable_but_alive
from cpkit.operations.rotate_ca import plan_ca_rotation
from cpkit.operations.upgrade import plan
from cpkit.operations.upgrade.api_facts import ApiFacts
from cpkit.operations.upgrade.refusals import refuse_silent_workers
from cpkit.output.progress import TextView
from cpkit.snapshot.model import DRAINED
from tests.unit.health_snapshots import Raw, captured, host, snapshot_with, unreachable


def not_ready(raw: Raw) -> None:
    for server in ("cp1", "cp2", "cp3"):
        host(raw, server)["kube_nodes"]["wk1"]["ready"] = False


def test_a_worker_is_given_up_only_once_its_kubelet_is_silent_as_well() -> None:
    with pytest.raises(Refused, match="its kubelet reports"):
        refuse_unreachable_but_alive(snapshot_with(unreachable("wk1")), "wk1")
    refuse_unreachable_but_alive(snapshot_with(unreachable("wk1"), not_ready), "wk1")


def test_a_machine_does_not_get_the_name_of_a_node_that_is_another_machine() -> None:
    refuse_taken_names(captured("healthy"), ["wk1", "wk9"])
    with pytest.raises(Refused, match="has a Node wk1 already"):
        refuse_taken_names(snapshot_with(lambda raw: raw["nodes"].pop("wk1")), ["wk1"])
    with pytest.raises(Refused, match="has a Node wk1 already"):
        refuse_taken_names(snapshot_with(lambda raw: host(raw, "wk1")["units"].pop("kubelet")), ["wk1"])


def test_an_upgrade_does_not_begin_while_a_worker_does_not_answer() -> None:
    assert not list(refuse_silent_workers(captured("healthy")))
    (refusal,) = refuse_silent_workers(snapshot_with(unreachable("wk1")))
    assert refusal.node == "wk1"
    assert "cpkit node remove wk1" in refusal.hint


def test_an_upgrade_does_not_begin_with_pods_that_a_drain_would_not_evict(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only if it upgrades their Node's kubelet, too."""
    pods = [Pod("shop", name, "wk1", controller, "Running", "30") for name, controller in (("bare", ""), ("web", "1"))]
    monkeypatch.setattr(plan, "collect", lambda _cluster: captured("healthy"))
    held = [HeldPod("wk1", "shop", f"{name}-0", name, waits=name == "cache") for name in ("db", "cache")]
    monkeypatch.setattr(plan, "read_api_facts", lambda _cluster: ApiFacts(pods=pods, held=held))
    spec = ClusterSpec(cluster_name="prod", cluster_endpoint="192.0.2.1")
    cluster = Cluster(Path("hosts.yml"), spec, (), (), Endpoint("192.0.2.1", 6443))

    def refusals(to: str, *, rollback_safe: bool = False) -> list[str]:
        _, found = plan.read_and_plan(cluster, plan.UpgradeOptions(to, rollback_safe=rollback_safe))
        assert any("PodDisruptionBudget cache in shop" in each for each in found.remarks) is not rollback_safe
        return [each.text for each in found.refusals if each.rule in {"pods", "budgets"}]

    bare, budget = refusals("1.37")
    assert "no controller would start bare of shop again" in bare
    assert "PodDisruptionBudget db in shop does not let db-0 go" in budget
    assert not refusals("1.37", rollback_safe=True)


def test_a_ca_is_not_replaced_while_a_worker_would_not_get_the_new_one() -> None:
    snapshot = snapshot_with(unreachable("wk1"))
    with pytest.raises(Unreachable, match="would not get the new CA") as raised:
        plan_ca_rotation(snapshot, ("cluster",))
    assert "cpkit node remove wk1" in raised.value.hint
    assert plan_ca_rotation(snapshot, ("etcd",)).names == ("etcd",)


def listed(kind: str, name: str, **more: Any) -> dict[str, Any]:
    return {"kind": kind, "metadata": {"name": name, **more.pop("metadata", {})}, **more}


def budget(name: str, app: str, allowed: int = 0) -> dict[str, Any]:
    selector = {"matchExpressions": [{"key": "app", "operator": "In", "values": [app]}]}
    spec, status = {"selector": selector}, {"disruptionsAllowed": allowed}
    return listed("PodDisruptionBudget", name, spec=spec, status=status)


def test_a_drain_that_a_budget_blocks_names_it_and_lets_pods_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """kubectl also tells of Pods that only had to wait a moment."""
    line = 'error when evicting pods/"{}" -n "shop" (will retry after 5s): Cannot evict pod as it would violate the '
    said = "".join(f"{line.format(pod)}pod's disruption budget.\n" for pod in ("web-1", "db-0"))
    pods = [listed("Pod", name, metadata={"labels": {"app": name[:-2]}}) for name in ("web-1", "db-0")]
    drained = listed("Node", "wk1", metadata={"annotations": {DRAINED: "true"}}, spec={})
    answers: dict[tuple[str, ...], Any] = {
        ("get", "nodes"): {"items": [drained]},
        ("get", "poddisruptionbudgets"): {"items": []},
        ("get", "pods,poddisruptionbudgets"): {
            "items": [*pods, budget("web", "web"), budget("db", "db"), budget("loose", "db", allowed=1)]
        },
    }
    calls = []

    def kubectl(_cluster: object, *words: str, **_options: object) -> str:
        calls.append(words)
        if words[0] == "drain":
            raise CpkitError(said)
        if words[:2] == ("get", "pods"):
            return "shop\tdb-0\twk1\tuid\tRunning\t30\nshop\tdb-1\t\tuid\tPending\t30\n"
        return json.dumps(answers[words[:2]]) if words[:2] in answers else ""

    monkeypatch.setattr(kubelets, "kubectl", kubectl)
    with pytest.raises(Refused, match="PodDisruptionBudget db in shop does not let db-0 go"):
        kubelets.drain(cast("Cluster", None), ["wk1"], TextView())
    changes = [json.loads(words[-1].removeprefix("--patch="))["spec"] for words in calls if words[0] == "patch"]
    assert changes == [{"unschedulable": True}, {"unschedulable": False}]
