"""Drains in a cluster with storage operators and admission webhooks; each test continues from the last."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from cpkit.binaries.cache import AGNHOST, Target, host_arch
from cpkit.binaries.fetch import fetch
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.web import import_images
from cpkit.versions import version_table
from tests.e2e.cluster import bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, cpkit

pytestmark = pytest.mark.long(minutes=16)

NEWEST = str([*version_table().minors.values()][-1].kubernetes)
# Like a Longhorn instance manager or a CloudNativePG primary: one Pod on one node, under a budget that is closed.
STORAGE = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: storage-NODE, namespace: storage}
spec:
  selector: {matchLabels: {app: storage-NODE}}
  template:
    metadata: {labels: {app: storage-NODE}}
    spec:
      nodeSelector: {kubernetes.io/hostname: NODE}
      tolerations: [{key: node-role.kubernetes.io/control-plane}]
      terminationGracePeriodSeconds: 1
      containers: [{name: storage, image: "IMAGE", imagePullPolicy: Never, args: [pause]}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: storage-NODE, namespace: storage}
spec: {minAvailable: 1, selector: {matchLabels: {app: storage-NODE}}}
"""
# Rejects every new Pod in a namespace, as a policy engine's webhook does while its own Pods are down.
WEBHOOK = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: guard}
webhooks:
  - name: guard.example.org
    failurePolicy: Fail
    sideEffects: None
    admissionReviewVersions: [v1]
    clientConfig: {service: {namespace: default, name: guard}}
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
"""


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    lab = make_lab(nodes=3, balancers=1, workers=2, addons=False)
    cluster = bootstrap(lab, tmp_path_factory.mktemp("drain"))
    cpkit("lab", "web", lab.name)
    image = fetch(Target(AGNHOST, version_table().agnhost, host_arch())).binaries[0].path
    import_images(load_inventory(lab.inventory).control_plane[-1:], image)
    cluster.kubectl("create", "namespace", "storage")
    return cluster


def add_storage(cluster, node):
    image = cluster.kubectl("get", "deployment", "web", "-o", "jsonpath={.spec.template.spec.containers[0].image}")
    cluster.kubectl("apply", "--filename=-", stdin=STORAGE.replace("NODE", node).replace("IMAGE", image))
    status = ("get", "pdb", f"storage-{node}", "--namespace=storage", "-o", "jsonpath={.status.currentHealthy}")
    wait_until(lambda: cluster.kubectl(*status) == "1", 120)
    return storage_pods(cluster, node)


def storage_pods(cluster, node):
    """Return the UIDs of the storage Pods that are bound to a node."""
    selectors = (f"--selector=app=storage-{node}", f"--field-selector=spec.nodeName={node}")
    return cluster.kubectl("get", "pods", "--namespace=storage", *selectors, "-o", "jsonpath={.items[*].metadata.uid}")


def cordoned(cluster):
    return cluster.try_kubectl("get", "nodes", "-o", "jsonpath={.items[?(@.spec.unschedulable)].metadata.name}")[1]


def members(cluster):
    return len(cluster.lab.json("etcd", "members")["members"])


@contextmanager
def storage_operator(cluster, node):
    """Delete the node's budget once the node is cordoned; yield a future of the number of etcd members just before."""
    finished = []

    def operate():
        wait_until(lambda: finished or node in cordoned(cluster), TIMEOUT, poll=2)
        assert not finished, f"{node} was never cordoned"
        count = members(cluster)
        cluster.kubectl("delete", "pdb", f"storage-{node}", "--namespace=storage")
        return count

    with ThreadPoolExecutor() as pool:
        try:
            yield pool.submit(operate)
        finally:
            finished.append(True)


def test_a_drain_timeout_leaves_etcd_membership_and_the_pod_alone(cluster):
    pod = add_storage(cluster, "cp3")
    planned = cluster.lab.json("node", "remove", "cp3", "--dry-run")
    assert [(budget["name"], budget["node"]) for budget in planned["budgets"]] == [("storage-cp3", "cp3")]
    done = cluster.lab.cpkit("node", "remove", "cp3", "--yes", "--drain-timeout=5", code=Exit.REFUSED)
    assert "storage/storage-cp3" in done.stderr.partition("Error: ")[2]
    assert (members(cluster), cordoned(cluster), storage_pods(cluster, "cp3")) == (3, "", pod)


def test_an_unhealthy_control_plane_node_is_drained_before_its_member_is_removed(cluster):
    cluster.lab.on("cp3", "systemctl stop kube-scheduler")
    with storage_operator(cluster, "cp3") as operator:
        cluster.lab.cpkit("node", "remove", "cp3", "--yes")
    assert operator.result() == 3
    cluster.lab.cpkit("node", "remove", "cp2", "--yes")  # one node is enough for the rest
    assert (members(cluster), cluster.control_plane, storage_pods(cluster, "cp3")) == (1, ("cp1",), "")
    cluster.wait_until_healthy()


def test_an_upgrade_stops_at_a_budget_or_at_rejected_pods_and_resumes(cluster):
    pod = add_storage(cluster, "wk1")
    plan = cluster.lab.json("upgrade", "plan", "--to", NEWEST)
    assert [(budget["name"], budget["node"]) for budget in plan["budgets"]] == [("storage-wk1", "wk1")]
    upgrade = ("upgrade", "rolling", "--to", NEWEST, "--no-backup", "--yes")

    def upgraded():
        nodes = json.loads(cluster.kubectl("get", "nodes", "-o", "json"))["items"]
        return [node["metadata"]["name"] for node in nodes if NEWEST in node["status"]["nodeInfo"]["kubeletVersion"]]

    with cluster.requests_to_service("cp1") as requests:
        cluster.lab.cpkit(*upgrade, "--drain-timeout=45", code=Exit.REFUSED)
        assert (upgraded(), cordoned(cluster), storage_pods(cluster, "wk1")) == (["cp1"], "", pod)

        # Both replicas are on wk2 now. Move one back, so that the next drain of wk1 evicts it.
        cluster.kubectl("delete", "pod", next(iter(cluster.pods())))
        cluster.kubectl("rollout", "status", "deployment/web", "--timeout=50s")
        assert {pod.split()[1] for pod in cluster.pods().values()} == {"wk1", "wk2"}
        cluster.kubectl("create", "--filename=-", stdin=WEBHOOK)
        with storage_operator(cluster, "wk1") as operator:
            cluster.lab.cpkit(*upgrade, "--drain-timeout=45", code=Exit.FAILED)
        operator.result()
        assert (upgraded(), len(cluster.pods())) == (["cp1", "wk1"], 1), "wk2 keeps the last replica"

        cluster.kubectl("delete", "validatingwebhookconfiguration", "guard")
        cluster.lab.cpkit(*upgrade)
    assert (upgraded(), cordoned(cluster), len(cluster.pods())) == (["cp1", "wk1", "wk2"], "", 2)
    assert storage_pods(cluster, "wk1") not in {"", pod}
    assert requests.answered
    assert not requests.failed, requests


def test_a_worker_with_a_closed_budget_is_removed_and_can_join_again(cluster):
    add_storage(cluster, "wk2")
    with storage_operator(cluster, "wk2") as operator:
        cluster.lab.cpkit("node", "remove", "wk2", "--yes")
    operator.result()
    assert cluster.workers == ("wk1",)
    cluster.lab.cpkit("node", "add", "--worker", f"wk2={cluster.lab.address('wk2')}", "--yes")
    assert cluster.workers == ("wk1", "wk2")
    cluster.wait_until_healthy()
