"""The Pod network passes Kubernetes' conformance tests, and survives deleted Node objects. The tests run in order."""

import subprocess
import sys
from pathlib import Path

import pytest

from cpkit.binaries.cache import AGNHOST, Target, host_arch
from cpkit.binaries.fetch import fetch
from cpkit.binaries.images import image_of
from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.web import import_images
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import LabFactory, cpkit

pytestmark = pytest.mark.long(minutes=16)

FOCUS = r"\[sig-network\] (DNS|HostPort|Networking|Services) .*\[Conformance\]"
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
def empty_cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(make_lab(nodes=1, balancers=0, workers=2), tmp_path_factory.mktemp("kubeconfig"))


@pytest.fixture(scope="module")
def cluster(empty_cluster: Cluster) -> Cluster:
    """The cluster with a Pod behind a Service on every node."""
    cluster = empty_cluster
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
        line = f"for address in {asked}; do curl -sfm 3 -o /dev/null $address || echo $address; done"
        seen.update(cluster.on_each(line, machines, timeout=120))
        return len(pods) == len(machines) and not any(seen.values())

    wait_until(reached, 120, lambda: f"not reached from {seen}", 2)


def ranges(cluster: Cluster) -> dict[str, str]:
    """Return the Pod CIDR of each node."""
    path = '--output=jsonpath={range .items[*]}{.metadata.name}={.spec.podCIDR}{"\\n"}{end}'
    return dict(line.split("=") for line in cluster.kubectl("get", "nodes", path).splitlines())


def register_again(cluster: Cluster, node: str) -> None:
    cluster.lab.on(node, "systemctl restart kubelet")
    wait_until(lambda: bool(ranges(cluster).get(node)), 60)


def test_the_network_conforms(empty_cluster: Cluster) -> None:
    command = [sys.executable, "-m", "tests.conformance", empty_cluster.lab.name, "--focus", FOCUS, "--minutes", "15"]
    done = subprocess.run(
        [*command, "--kubeconfig", empty_cluster.kubeconfig], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-1000:]


def test_pods_stay_reachable_when_their_node_registers_again(cluster: Cluster) -> None:
    cluster.kubectl("delete", "node", "wk1")
    register_again(cluster, "wk1")
    require_reachable_pods(cluster)
    cluster.wait_until_healthy()


def test_reconfigure_repairs_a_deleted_node_object_and_disabled_ip_forwarding(cluster: Cluster) -> None:
    cluster.kubectl("delete", "node", "cp1")
    cluster.lab.on("wk2", "echo net.ipv4.ip_forward=0 >/etc/sysctl.d/60-cis.conf; sysctl --write net.ipv4.ip_forward=0")
    problems = {("kubelet.ready", "cp1"), ("node.forwarding", "wk2")}
    health = cluster.wait_for_health(lambda health: problems <= health.problems("fail"))
    assert "cpkit reconfigure" in str(health.report["findings"])
    cluster.lab.cpkit("reconfigure", "--yes")
    assert cluster.kubectl("get", "nodes", f"--selector={LABEL}", "--output=name") == "node/cp1"
    assert LABEL in cluster.kubectl("get", "node", "cp1", "--output=jsonpath={.spec.taints[*].key}")
    assert cluster.lab.on("wk2", "systemctl restart systemd-sysctl; cat /proc/sys/net/ipv4/ip_forward") == "1"
    require_reachable_pods(cluster)


def test_pods_are_reachable_after_restoring_a_backup_with_other_node_objects(cluster: Cluster, tmp_path: Path) -> None:
    key, words = tmp_path / "backup.key", ("-i", cluster.lab.name, "--store", str(tmp_path / "store"))
    recipient = cpkit("backup", "key", str(key)).stdout.strip()
    cluster.kubectl("delete", "node", "wk1")
    cpkit("backup", "etcd", *words, "--recipient", recipient)
    cluster.kubectl("delete", "node", "wk2")
    for node in ("wk1", "wk2"):  # so the backup has no wk1, and wk2 with another Pod CIDR
        register_again(cluster, node)
    require_reachable_pods(cluster)
    confirmed = ("--identity", str(key), "--confirm", cluster.lab.name)
    cpkit("restore", "etcd", "latest", *words, *confirmed)
    require_reachable_pods(cluster)
    cluster.wait_until_healthy()
