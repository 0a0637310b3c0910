"""Drains of Nodes in a real API, where no kubelet runs, and what is read from it before an upgrade."""

import json
import os
import re
import signal
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cpkit import kube
from cpkit.change import drain as draining
from cpkit.change.drain import drain
from cpkit.change.passes import ApiDrainer
from cpkit.change.refusals import plan_drain
from cpkit.change.rolling import Halt
from cpkit.change.workloads import ClosedBudget, read_closed_budgets, read_pods
from cpkit.errors import CpkitError, Interrupted, Refused, Unreachable
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.operations.upgrade.api_facts import ApiFacts, advise, read_broken_conversions
from cpkit.output.progress import TextView
from cpkit.versions import Version
from cpkit.waiting import wait_for
from tests.contract import control_plane
from tests.contract.processes import free_port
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
def cluster(api: control_plane.Cluster, server: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Reach the API server over SSH, with the kubeconfig of a node. The inventory's endpoint leads nowhere."""
    (tmp_path / "admin.conf").write_text(api.kubeconfig.read_text())
    monkeypatch.setattr(kube, "ADMIN_CONF", str(tmp_path / "admin.conf"))
    monkeypatch.setattr(kube, "KUBECTL", (str(api.kubectl_path), f"--kubeconfig={api.kubeconfig}"))
    (tmp_path / "hosts.yml").write_text("control_plane: {hosts: {cp1: {ansible_host: 127.0.0.1}}}\n")
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "group_vars/all.yml").write_text("cluster_name: prod\ncluster_endpoint: 127.0.0.1\n")
    cluster = replace(load_inventory(tmp_path / "hosts.yml"), control_plane=(server.node(),))
    yield cluster
    kube.tunneled_api(cluster.control_plane).close()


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
    for candidate in (
        pod("web-1", "wk1", owner=web),
        pod("owned", "wk1", owner={**web, "controller": False}),
        pod("bare", "wk1"),
        pod("ended", "wk1"),
        pod("elsewhere", "wk9"),
    ):
        api.kubectl("create", "--filename=-", stdin=candidate)
    api.kubectl("patch", "pod", "ended", "--subresource=status", '--patch={"status": {"phase": "Succeeded"}}')
    with pytest.raises(Refused, match="no controller would recreate bare and owned in namespace default") as refused:
        plan_drain(cluster, captured("healthy"), ["wk1"])
    assert refused.value.node == "wk1"
    assert "kubectl delete pod --namespace default bare owned\n" in refused.value.hint
    with pytest.raises(Refused, match=r"default/bare, default/owned$"):
        drain(cluster, ["wk1"], TextView())
    assert pod_exists(api, "web-1"), "nothing is evicted"
    assert not is_cordoned(api, "wk1")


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
    assert set(read_closed_budgets(cluster, read_pods(cluster))) == {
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
    monkeypatch.setattr(draining, "_evict", lambda *words: attempts.append(evict(*words)) or attempts[-1])
    with ThreadPoolExecutor() as pool:
        done = pool.submit(drain, cluster, ["store"], TextView(), timeout=120)
        assert any(wait_for(lambda: attempts, bool, timeout=60)[0].values()), "the first attempt is blocked"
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


def test_ctrl_c_ends_the_wait_for_a_budget_and_uncordons(api, cluster):
    protected_node(api, "halted")
    with pytest.raises(Interrupted):
        drain(cluster, ["halted"], TextView(), halt=Halt(asked=True))
    assert pod_exists(api, "halted")
    assert not is_cordoned(api, "halted")


def owner_reference(kind, api_version="apps/v1"):
    return {"apiVersion": api_version, "kind": kind, "name": kind.lower(), "uid": "7-8", "controller": True}


def create_pod(api, name, node, owner=None, *, phase="", grace=0, **metadata):
    document = json.loads(pod(name, node, owner=owner))
    document["metadata"] |= metadata
    document["spec"]["terminationGracePeriodSeconds"] = grace
    document["spec"]["volumes"] = [{"name": "scratch", "emptyDir": {}}]
    api.kubectl("create", "--filename=-", stdin=json.dumps(document))
    if phase:
        api.kubectl("patch", "pod", name, "--subresource=status", f"--patch={json.dumps({'status': {'phase': phase}})}")


def pods_on(api, node):
    listed = api.kubectl("get", "pods", f"--field-selector=spec.nodeName={node}", "-o=jsonpath={..metadata.name}")
    return {name.removeprefix(f"{node}-") for name in listed.split()}


def test_a_drain_evicts_the_same_pods_as_kubectl(api, cluster, monkeypatch):
    monkeypatch.setattr(kube, "PAGE", 2)
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "agent", "image": "agent:1"}]}}
    spec = {"selector": {"matchLabels": {"a": "b"}}, "template": template}
    daemon_set = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "daemonset"}, "spec": spec}
    api.kubectl("create", "--filename=-", stdin=json.dumps(daemon_set))
    for node in ("ours", "theirs"):
        create_node(api, node)
        create_pod(api, f"{node}-web", node, owner_reference("ReplicaSet"))
        create_pod(api, f"{node}-daemon", node, owner_reference("DaemonSet"))
        create_pod(api, f"{node}-failed-daemon", node, owner_reference("DaemonSet"), phase="Failed")
        create_pod(api, f"{node}-custom-daemon", node, owner_reference("DaemonSet", "example.org/v1"))
        create_pod(api, f"{node}-static", node, annotations={"kubernetes.io/config.mirror": "1"})
        create_pod(api, f"{node}-finished", node, phase="Succeeded")
        create_pod(api, f"{node}-operator", node, labels={"app": "operator"})
    drain(cluster, ["ours"], TextView(), selector="app!=operator")
    api.kubectl("drain", "theirs", "--ignore-daemonsets", "--delete-emptydir-data", "--pod-selector=app!=operator")
    assert pods_on(api, "ours") == pods_on(api, "theirs") == {"daemon", "static", "operator"}


def test_a_blocked_pod_does_not_hold_up_the_others(api, cluster):
    protected_node(api, "blocked")
    create_pod(api, "blocked-web", "blocked", owner_reference("ReplicaSet"))
    create_budget(api, "second", {"matchLabels": {"app": "blocked"}})  # the API server responds with 500 to two budgets
    with pytest.raises(Refused, match="default/second"):
        drain(cluster, ["blocked"], TextView(), timeout=1)
    assert pods_on(api, "blocked") == {"blocked"}


def test_a_drain_waits_for_the_evicted_pod_but_not_for_a_new_one_with_its_name(api, cluster):
    create_node(api, "slow")
    create_pod(api, "slow-db", "slow", owner_reference("StatefulSet"), grace=600)  # no kubelet confirms its end
    with pytest.raises(Refused, match="default/slow-db"):
        drain(cluster, ["slow"], TextView(), timeout=1)
    assert api.kubectl("get", "pod", "slow-db", "--output=jsonpath={.metadata.deletionTimestamp}")

    def recreate(_text):
        api.kubectl("delete", "pod", "slow-db", "--force", "--grace-period=0")
        create_pod(api, "slow-db", "slow", owner_reference("StatefulSet"))

    drain(cluster, ["slow"], SimpleNamespace(status=recreate), timeout=60)
    assert pods_on(api, "slow") == {"db"}


def test_an_eviction_spares_a_new_pod_with_the_same_name(api, cluster):
    create_pod(api, "reused-db", "reused", owner_reference("StatefulSet"), phase="Running")
    (current,) = read_pods(cluster, ["reused"])
    assert draining._evict(cluster, [replace(current, uid="earlier")])["earlier"]
    assert pods_on(api, "reused") == {"db"}


def relays(server):
    return set(server.commands("python3\0-ISc"))


def test_requests_share_one_tunnel_and_skip_a_node_that_is_down(api, cluster, server):
    cluster = replace(cluster, control_plane=(server.node(port=free_port()), server.node()))
    create_node(api, "shared")
    others = relays(server)
    draining.note_ready_pods(cluster, ["shared"])
    (tunnel,) = relays(server) - others
    drain(cluster, ["shared"], TextView())
    assert is_cordoned(api, "shared")
    draining.uncordon(cluster, ["shared", "deleted"])
    draining.require_evicted_back(cluster)
    assert not is_cordoned(api, "shared")
    assert relays(server) - others == {tunnel}
    kube.tunneled_api(cluster.control_plane).close()


def test_a_drain_continues_after_the_api_was_unreachable(api, cluster, server, monkeypatch):
    monkeypatch.setattr(kube, "RECONNECT_TIMEOUT", 0.5)
    create_node(api, "outage")
    create_pod(api, "outage-web", "outage", owner_reference("ReplicaSet"))
    admin_conf, rounds = Path(kube.ADMIN_CONF), []

    def interrupt_the_first_round(text):
        rounds.append(text)
        admin_conf.write_text(api.kubeconfig.read_text())
        if len(rounds) == 1:
            admin_conf.write_text(re.sub(r"127.0.0.1:\d+", f"127.0.0.1:{free_port()}", api.kubeconfig.read_text()))
            kube.tunneled_api(cluster.control_plane).close()
            with pytest.raises(Unreachable):
                list(read_pods(cluster))

    drain(cluster, ["outage"], SimpleNamespace(status=interrupt_the_first_round), timeout=120)
    assert (len(rounds), pods_on(api, "outage")) == (2, set())
    for pid in relays(server):  # as when the node reboots
        os.kill(pid, signal.SIGKILL)
    draining.uncordon(cluster, ["outage"])
    assert not is_cordoned(api, "outage")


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

    def upgrade(*names: str, timeout: float = 3) -> None:
        drainer = ApiDrainer(SimpleNamespace(cluster=cluster, listener=TextView()), Halt(), timeout)
        for name in names:
            drainer.drain([name])
            count_ready(1)
            changed.append(name)
            drainer.uncordon([name])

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
    assert "objects of carts.example.org may be unreadable" in remark
