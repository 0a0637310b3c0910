"""Five nodes tolerate two failures."""

import pytest

from tests.e2e.cluster import HEALTHY, NOT_HEALTHY, Cluster, bootstrap
from tests.e2e.lab import LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=5)


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(make_lab(nodes=5, balancers=2), tmp_path_factory.mktemp("kubeconfig"))


def test_five_nodes_are_healthy_and_two_may_fail(cluster: Cluster) -> None:
    health = cluster.health()
    assert health.rc == HEALTHY, health.problems("fail", "unknown")
    assert health.summary.startswith("5 voters, 5 healthy: tolerates 2 failures")
    assert health.text("lb.backends", "cp5") == "up on lb1 and lb2"


def test_five_nodes_accept_writes_with_two_powered_off(cluster: Cluster) -> None:
    leader = str(cluster.health().report["etcd"]["leader"])
    lost = [leader, next(name for name in cluster.control_plane if name != leader)]
    cluster.lab.power_off(*lost)
    health = cluster.wait_for_health(
        lambda health: health.summary.startswith("5 voters, 3 healthy: tolerates no failure")
    )
    assert health.rc == NOT_HEALTHY
    assert health.report["seconds"] <= 6
    assert all(name in health.summary for name in lost)
    cluster.kubectl("create", "configmap", "written-by-three", "-n", "default", "--from-literal=a=b")
    assert cluster.kubectl("get", "configmap", "written-by-three", "-n", "default", "-o", "jsonpath={.data.a}") == "b"
    done = run_cpkit("lab", "start", *(f"{cluster.lab.name}/{name}" for name in lost))
    assert done.returncode == 0, done.stderr
    assert cluster.wait_until_healthy().summary.startswith("5 voters, 5 healthy: tolerates 2 failures")
