"""Drains of Nodes in a real API, where no kubelet runs, and what is read from it before an upgrade."""

import json
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cpkit import kube
from cpkit.change import drain as draining
from cpkit.change import kubelets
from cpkit.change.drain import drain
from cpkit.change.refusals import plan_drain
from cpkit.change.rolling import Halt
from cpkit.change.workloads import ClosedBudget, read_closed_budgets
from cpkit.errors import CpkitError, Interrupted, Refused
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.operations.upgrade.api_facts import ApiFacts, advise, read_broken_conversions
from cpkit.output.progress import TextView
from cpkit.versions import Version
from cpkit.waiting import wait_for
from tests.contract import control_plane
from tests.contract.sshd import Sshd
from tests.unit.health_snapshots import captured


@pytest.fixture(scope="module")
def api() -> Iterator[control_plane.Cluster]:
    with (
        tempfile.TemporaryDirectory(prefix="cpkit-test-", dir="/dev/shm") as memory,
        control_plane.cluster(Path(memory)) as cluster,
    ):
        cluster.kubectl("create", "serviceaccount", "default")
        yield cluster


@pytest.fixture
def cluster(api: control_plane.Cluster, server: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Reach the API server by kubectl over SSH, as on a node."""
    monkeypatch.setattr(kube, "KUBECTL", (str(api.kubectl_path), f"--kubeconfig={api.kubeconfig}"))
    (tmp_path / "hosts.yml").write_text("control_plane: {hosts: {cp1: {ansible_host: 127.0.0.1}}}\n")
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "group_vars/all.yml").write_text("cluster_name: prod\ncluster_endpoint: 127.0.0.1\n")
    return replace(load_inventory(tmp_path / "hosts.yml"), control_plane=(server.node(),))


def pod(name: str, node: str, *, owner: dict[str, Any] | None = None) -> str:
    meta: dict[str, Any] = {"name": name, "namespace": "default", "ownerReferences": [owner] if owner else []}
    meta["labels"] = {"app": owner["name"]} if owner else {}
    spec = {
        "nodeName": node,
        "containers": [{"name": "web", "image": "web:1"}],
        "terminationGracePeriodSeconds": 0,  # no kubelet would confirm that it has stopped
        "automountServiceAccountToken": False,
    }
    return json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec})


def create_node(api: control_plane.Cluster, name: str) -> None:
    api.kubectl(
        "create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    )


def test_pods_without_a_controller_are_named_before_a_drain(api: control_plane.Cluster, cluster: Cluster) -> None:
    create_node(api, "wk1")
    web = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "1-2", "controller": True}
    for each in (
        pod("web-1", "wk1", owner=web),
        pod("owned", "wk1", owner={**web, "controller": False}),
        pod("bare", "wk1"),
        pod("ended", "wk1"),
        pod("elsewhere", "wk9"),
    ):
        api.kubectl("create", "--filename=-", stdin=each)
    api.kubectl("patch", "pod", "ended", "--subresource=status", '--patch={"status": {"phase": "Succeeded"}}')
    with pytest.raises(Refused, match="no controller would start bare and owned of default again") as refused:
        plan_drain(cluster, captured("healthy"), ["wk1"])
    assert refused.value.node == "wk1"
    assert "kubectl delete pod --namespace default bare owned\n" in refused.value.hint
    with pytest.raises(Refused, match="default/bare, default/owned"):  # so kubectl says as well
        drain(cluster, ["wk1"], TextView())


def create_budget(api: control_plane.Cluster, name: str, selector: dict[str, Any], **status: int) -> None:
    """Have a budget with the status that a controller would give it."""
    spec = {"minAvailable": 1, "selector": selector}
    document = {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": name}, "spec": spec}
    api.kubectl("create", "--filename=-", stdin=json.dumps(document))
    counts = {"disruptionsAllowed": 0, "currentHealthy": 2, "desiredHealthy": 2, "expectedPods": 2, **status}
    patch = json.dumps({"status": {"observedGeneration": 1, **counts}})
    api.kubectl("patch", "poddisruptionbudget", name, "--subresource=status", "--type=merge", f"--patch={patch}")


def test_budgets_that_allow_no_eviction_are_named_before_a_drain(api: control_plane.Cluster, cluster: Cluster) -> None:
    create_node(api, "wk2")
    owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "uid": "3-4", "controller": True}
    kinds = dict.fromkeys(("db", "queue", "agent", "cache"), "StatefulSet") | {"agent": "DaemonSet"}
    for name, kind in kinds.items():
        made = pod(f"{name}-0", "wk2", owner={**owner, "name": name, "kind": kind})
        api.kubectl("create", "--filename=-", stdin=made)
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        patch = json.dumps({"status": status})
        api.kubectl("patch", "pod", f"{name}-0", "--subresource=status", f"--patch={patch}")
    create_budget(api, "labelled", {"matchLabels": {"app": "db"}})
    create_budget(api, "expressed", {"matchExpressions": [{"key": "app", "operator": "In", "values": ["queue"]}]})
    create_budget(api, "of-daemons", {"matchLabels": {"app": "agent"}})
    create_budget(api, "open", {"matchLabels": {"app": "cache"}}, disruptionsAllowed=1)
    create_budget(api, "outdated", {"matchLabels": {"app": "cache"}}, observedGeneration=0)
    create_budget(api, "waiting", {"matchLabels": {"app": "cache"}}, currentHealthy=1)
    assert set(read_closed_budgets(cluster)) == {
        ClosedBudget("default", "labelled", "wk2", "db-0"),
        ClosedBudget("default", "expressed", "wk2", "queue-0"),
        ClosedBudget("default", "waiting", "wk2", "cache-0"),
    }
    assert len(plan_drain(cluster, captured("healthy"), ["wk2"])) == 3, "reported, not refused"


def protected_node(api, name):
    """Create a node with one Pod of a custom controller, under a closed budget of the same name."""
    create_node(api, name)
    owner = {"apiVersion": "example.org/v1", "kind": "Database", "name": name, "uid": "5-6", "controller": True}
    api.kubectl("create", "--filename=-", stdin=pod(name, name, owner=owner))
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    api.kubectl("patch", "pod", name, "--subresource=status", f"--patch={json.dumps({'status': status})}")
    create_budget(api, name, {"matchLabels": {"app": name}}, currentHealthy=1, desiredHealthy=1, expectedPods=1)


def is_cordoned(api, name):
    return api.kubectl("get", "node", name, "--output=jsonpath={.spec.unschedulable}") == "true"


def pod_exists(api, name):
    return bool(api.kubectl("get", "pod", name, "--ignore-not-found", "--output=name"))


def test_a_drain_waits_for_an_operator_to_open_its_budget_after_the_cordon(api, cluster, monkeypatch):
    protected_node(api, "store")
    attempts, evict = [], draining._evict
    monkeypatch.setattr(draining, "ATTEMPT_TIMEOUT", 1.0)
    monkeypatch.setattr(draining, "_evict", lambda *words: attempts.append(evict(*words)) or attempts[-1])
    with ThreadPoolExecutor() as pool:
        done = pool.submit(drain, cluster, ["store"], TextView(), timeout=120)
        assert wait_for(lambda: attempts, bool, timeout=60)[0], "the first attempt is blocked"
        assert is_cordoned(api, "store")
        assert pod_exists(api, "store")
        api.kubectl("delete", "poddisruptionbudget", "store")
        done.result()
    assert not pod_exists(api, "store")
    assert is_cordoned(api, "store")


def test_a_timeout_evicts_nothing_and_uncordons_only_what_cpkit_cordoned(api, cluster):
    protected_node(api, "held")
    create_node(api, "parked")
    api.kubectl("cordon", "parked")
    with pytest.raises(Refused, match="PodDisruptionBudget default/held") as refused:
        drain(cluster, ["parked", "held"], TextView(), timeout=2)
    assert refused.value.node == "held"
    assert "--drain-timeout" in refused.value.hint
    assert pod_exists(api, "held")
    assert (is_cordoned(api, "held"), is_cordoned(api, "parked")) == (False, True)


def test_ctrl_c_ends_the_wait_for_a_budget_and_uncordons(api, cluster, monkeypatch):
    protected_node(api, "halted")
    monkeypatch.setattr(draining, "ATTEMPT_TIMEOUT", 1.0)
    with pytest.raises(Interrupted):
        drain(cluster, ["halted"], TextView(), halt=Halt(asked=True))
    assert pod_exists(api, "halted")
    assert not is_cordoned(api, "halted")


def test_no_other_node_is_drained_while_evicted_pods_are_missing(
    api: control_plane.Cluster, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with a webhook that refuses new Pods. The next run knows it, too."""
    labels = {"app": "shop"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "shop", "image": "shop:1"}]}}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}
    document = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "shop"}, "spec": spec}
    api.kubectl("create", "--filename=-", stdin=json.dumps(document))
    uid = api.kubectl("get", "replicaset", "shop", "--output=jsonpath={.metadata.uid}")
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "shop", "uid": uid, "controller": True}
    for number in (1, 2):
        create_node(api, f"node{number}")
        api.kubectl("create", "--filename=-", stdin=pod(f"shop-{number}", f"node{number}", owner=owner))

    def count_ready(number: int) -> None:
        status = {"status": {"replicas": number, "readyReplicas": number}}
        api.kubectl("patch", "replicaset", "shop", "--subresource=status", f"--patch={json.dumps(status)}")

    changed = []

    def play(_playbook: str, *, limit: str, **_variables: object) -> None:
        count_ready(1)
        changed.append(limit)

    def upgrade(*names: str, timeout: float = 3) -> None:
        plays = SimpleNamespace(cluster=cluster, play=play, listener=TextView(), step=lambda *_, **_more: nullcontext())
        kubelets.change_kubelets(plays, names, Halt(), {}, verb="Upgrade", at_once=1, drain_timeout=timeout)

    monkeypatch.setattr(kubelets, "require_ready", lambda *_words: None)  # no kubelet runs here
    count_ready(2)
    missing = r"node1 .* ReplicaSet default/shop \(1 of 2"
    with pytest.raises(CpkitError, match=missing):
        upgrade("node1", "node2")
    with pytest.raises(CpkitError, match=missing):
        upgrade("node2")
    assert changed == ["node1"]
    assert "cpkit/retry" not in api.kubectl("get", "replicaset", "shop", "--output=json")
    assert api.kubectl("get", "pods", "--selector=app=shop", "--output=name").split() == ["pod/shop-2"]
    count_ready(2)
    with ThreadPoolExecutor() as controller:  # starts the Pod again while this waits for it
        done = controller.submit(upgrade, "node2", timeout=60)
        wait_for(lambda: changed, lambda seen: len(seen) == 2, timeout=20)
        count_ready(2)
        done.result()
    assert "ready-before-drain" not in api.kubectl("get", "nodes", "--output=json")


def test_custom_resources_whose_conversion_webhook_is_gone_are_named(
    api: control_plane.Cluster, cluster: Cluster
) -> None:
    def create(kind: str, **conversion: Any) -> None:
        schema = {"openAPIV3Schema": {"type": "object"}}
        spec = {
            "group": "example.org",
            "names": {"kind": kind, "plural": f"{kind.lower()}s"},
            "scope": "Namespaced",
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
            **conversion,
        }
        meta = {"name": f"{kind.lower()}s.example.org"}
        document = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": meta}
        api.kubectl("create", "--filename=-", stdin=json.dumps({**document, "spec": spec}))

    service = {"namespace": "shop", "name": "converter"}
    webhook = {"conversionReviewVersions": ["v1"], "clientConfig": {"service": service}}
    create("Plain")
    create("Cart", conversion={"strategy": "Webhook", "webhook": webhook})
    assert read_broken_conversions(cluster, {("shop", "other")}) == ["carts.example.org"]
    assert not read_broken_conversions(cluster, {("shop", "converter")})
    (remark,) = advise(ApiFacts(conversions=["carts.example.org"]), Version(1, 37, 2))
    assert "objects of carts.example.org may not be read" in remark
