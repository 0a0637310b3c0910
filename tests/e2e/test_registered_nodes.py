"""A Node that was deleted registers again; its Pods must be reached all the same, also after a restore."""

from pathlib import Path

import pytest

from cpkit.binaries.cache import AGNHOST, Target, host_arch
from cpkit.binaries.fetch import fetch
from cpkit.binaries.images import image_of
from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.web import import_images
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=7)

LABEL = "node-role.kubernetes.io/control-plane"
EVERYWHERE = """
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      tolerations: [{operator: Exists}]
      containers:
        - name: web
          image: IMAGE
          imagePullPolicy: Never
          args: [netexec, --http-port=80]
          readinessProbe: {httpGet: {path: /healthz, port: 80}, periodSeconds: 1, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
"""


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """A cluster with a Pod behind a Service on every node."""
    cluster = bootstrap(make_lab(nodes=1, balancers=0, workers=2), tmp_path_factory.mktemp("kubeconfig"))
    target = Target(AGNHOST, version_table().agnhost, host_arch())
    import_images(load_inventory(cluster.lab.inventory).nodes, fetch(target).binaries[0].path)
    cluster.kubectl("apply", "--filename=-", stdin=EVERYWHERE.replace("IMAGE", str(image_of(target))))
    require_reachable_pods(cluster)
    return cluster


def require_reachable_pods(cluster: Cluster) -> None:
    """Wait until every node reaches the Pod of every node, and the Service through all of them."""
    machines = (*cluster.control_plane, *cluster.workers)
    service = cluster.kubectl("get", "service", "web", "--output=jsonpath={.spec.clusterIP}")
    seen: dict[str, str] = {}

    def reached() -> bool:
        listed = cluster.kubectl("get", "pods", "--selector=app=web", "--output=jsonpath={.items[*].status.podIP}")
        pods = listed.split()
        asked = " ".join([*pods, *[service] * 10])
        line = f"for each in {asked}; do curl -sfm 3 -o /dev/null $each || echo $each; done"
        seen.update(cluster.on_each(line, machines, timeout=120))
        return len(pods) == len(machines) and not any(seen.values())

    wait_until(reached, 120, lambda: f"not reached from {seen}", 2)


def ranges(cluster: Cluster) -> dict[str, str]:
    """Return the range of addresses that each Node has for Pods."""
    path = '--output=jsonpath={range .items[*]}{.metadata.name}={.spec.podCIDR}{"\\n"}{end}'
    return dict(line.split("=") for line in cluster.kubectl("get", "nodes", path).splitlines())


def register_again(cluster: Cluster, node: str) -> None:
    cluster.lab.on(node, "systemctl restart kubelet")
    wait_until(lambda: bool(ranges(cluster).get(node)), 60)


def test_pods_follow_their_node_without_a_run_of_cpkit(cluster: Cluster) -> None:
    cluster.kubectl("delete", "node", "wk1")
    register_again(cluster, "wk1")
    require_reachable_pods(cluster)
    cluster.wait_until_healthy()


def test_the_repair_that_health_names_brings_a_deleted_node_back(cluster: Cluster) -> None:
    cluster.kubectl("delete", "node", "cp1")
    health = cluster.wait_for_health(lambda health: ("kubelet.ready", "cp1") in health.problems("fail"))
    assert "cpkit reconfigure" in str(health.report["findings"])
    done = run_cpkit("reconfigure", "-i", cluster.lab.name, "--yes", timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert cluster.kubectl("get", "nodes", f"--selector={LABEL}", "--output=name") == "node/cp1"
    assert LABEL in cluster.kubectl("get", "node", "cp1", "--output=jsonpath={.spec.taints[*].key}")
    require_reachable_pods(cluster)


def test_pods_are_reached_after_a_restore_of_a_time_before_their_nodes(cluster: Cluster, tmp_path: Path) -> None:
    key, words = tmp_path / "backup.key", ("-i", cluster.lab.name, "--store", str(tmp_path / "store"))
    recipient = run_cpkit("backup", "key", str(key)).stdout.strip()
    cluster.kubectl("delete", "node", "wk1")
    done = run_cpkit("backup", "etcd", *words, "--recipient", recipient, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    cluster.kubectl("delete", "node", "wk2")
    for node in ("wk1", "wk2"):  # so the backup has no wk1, and wk2 with other addresses
        register_again(cluster, node)
    require_reachable_pods(cluster)
    confirmed = ("--identity", str(key), "--confirm", cluster.lab.name)
    done = run_cpkit("restore", "etcd", "latest", *words, *confirmed, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    require_reachable_pods(cluster)
    cluster.wait_until_healthy()
