"""Change a cluster, lose its machines and restore it while workloads live in it; they must not notice."""

from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.lab.engine import find_engine
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.test_rotate_certs import read_authorities, serials, sign
from tests.e2e.workloads import start_workloads, undisturbed

pytestmark = pytest.mark.long(minutes=46)

SETTINGS = 'kube_apiserver_extra_args: {max-requests-inflight: "500"}\n'


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The path of the key that decrypts the cluster's backups."""
    return tmp_path_factory.mktemp("backups") / "backup.key"


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, key: Path, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    lab = make_lab(nodes=3, balancers=2, workers=2)
    recipient = run_cpkit("backup", "key", str(key)).stdout.strip()
    add_settings(lab.inventory, f"backup_store: {key.parent}/store\nbackup_recipients: [{recipient}]\n")
    cluster = bootstrap(lab, tmp_path_factory.mktemp("kubeconfig"))
    start_workloads(cluster)
    return cluster


def add_settings(inventory: Path, text: str) -> None:
    with (inventory / "group_vars" / "all.yml").open("a") as file:
        file.write(text)


def cpkit(cluster: Cluster, *words: str) -> str:
    """Run a command that must succeed, and return its output."""
    done = run_cpkit(*words, "-i", cluster.lab.name, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def lose(cluster: Cluster, *nodes: str) -> None:
    """Destroy machines with their disks, and start empty ones in their place."""
    for node in nodes:
        find_engine().client.container.remove(f"cpkit-{cluster.lab.name}-{node}", force=True, volumes=True)
    assert run_cpkit("lab", "up", cluster.lab.name).returncode == 0


def test_every_ca_and_key_is_replaced(cluster: Cluster, tmp_path: Path) -> None:
    words, new = ("rotate-certs", "--ca", "all", "--service-account", "--yes"), tmp_path / "new.conf"
    with undisturbed(cluster):
        cpkit(cluster, *words, "--kubeconfig", str(new))
    cluster.kubeconfig.write_text(new.read_text())
    for deployment in ("deployment/webhook", "deployment/metrics"):  # they read the CA only when they start
        cluster.kubectl("rollout", "restart", deployment)
        cluster.kubectl("rollout", "status", deployment, "--timeout=50s")
    with undisturbed(cluster):
        cpkit(cluster, *words, "--distrust-now")
    cluster.wait_until_healthy()


def test_certificates_of_kubelets_are_signed_by_an_external_ca(cluster: Cluster, tmp_path: Path) -> None:
    words = ("rotate-certs", "--only", "kubelet", "--csr-dir", str(tmp_path / "requests"), "--yes")
    before = serials(cluster)
    with undisturbed(cluster):
        cpkit(cluster, *words)
        sign(tmp_path / "requests", read_authorities(cluster), tmp_path)
        cpkit(cluster, *words)
    after = serials(cluster)
    changed = {place for place, serial in before.items() if after[place] != serial}
    assert changed == {(node, "kubelet") for node in (*cluster.control_plane, *cluster.workers)}
    cluster.wait_until_healthy()


def test_the_encryption_key_is_rotated(cluster: Cluster) -> None:
    with undisturbed(cluster):
        cpkit(cluster, "encryption", "rotate", "--yes")


def test_settings_of_api_servers_and_kubelets_are_changed(cluster: Cluster) -> None:
    variables = cluster.lab.inventory / "group_vars" / "all.yml"
    variables.write_text(variables.read_text().replace("kubelet_config:", "kubelet_config:\n  maxPods: 120"))
    add_settings(cluster.lab.inventory, SETTINGS)
    with undisturbed(cluster):
        cpkit(cluster, "reconfigure", "--yes")
    assert cluster.kubectl("get", "nodes", "-o", "jsonpath={.items[*].status.capacity.pods}").split() == ["120"] * 5


def test_a_kubelet_that_does_not_start_gets_its_settings_back(cluster: Cluster) -> None:
    variables = cluster.lab.inventory / "group_vars" / "all.yml"
    good = variables.read_text()
    variables.write_text(good.replace("maxPods: 120", "maxPods: -1"))
    with undisturbed(cluster, besides="cp1"):
        done = run_cpkit("reconfigure", "-i", cluster.lab.name, "--yes", timeout=TIMEOUT)
    variables.write_text(good)
    assert done.returncode == Exit.FAILED, done.stdout + done.stderr
    assert "the node was rolled back" in done.stderr
    cluster.wait_until_healthy()
    cpkit(cluster, "plan")


def test_pods_of_a_worker_run_again_after_a_power_cut(cluster: Cluster) -> None:
    before = cluster.pods()
    cluster.lab.power_off("wk1")
    health = cluster.wait_for_health(lambda health: ("kubelet.ready", "wk1") in health.problems("fail", "unknown"), 90)
    assert health.summary.startswith("3 voters, 3 healthy")
    cluster.lab.node_command("start", "wk1")
    cluster.wait_until_healthy(120)
    cluster.kubectl("rollout", "status", "deployment/web", "--timeout=50s")
    assert {pod.split()[0] for pod in cluster.pods().values()} == {pod.split()[0] for pod in before.values()}


def test_a_worker_that_lost_its_disk_is_replaced(cluster: Cluster) -> None:
    lose(cluster, "wk2")
    cpkit(cluster, "node", "replace", "wk2", "--yes")
    cluster.wait_until_healthy()
    done = run_cpkit("lab", "web", cluster.lab.name, timeout=TIMEOUT)  # images of a lab come from no registry
    assert done.returncode == 0, done.stderr
    assert "wk2" in {pod.split()[1] for pod in cluster.pods().values()}


def test_pods_keep_running_while_every_control_plane_node_is_lost_and_restored(cluster: Cluster, key: Path) -> None:
    cpkit(cluster, "backup", "etcd")
    pods = cluster.pods()
    with cluster.requests_to_service("wk1") as requests:
        lose(cluster, *cluster.control_plane)
        cpkit(cluster, "restore", "etcd", "latest", "--identity", str(key), "--confirm", cluster.lab.name)
        cluster.wait_until_healthy(120)
        wait_until(lambda: cluster.try_kubectl("wait", "node", "--all", "--for=condition=Ready")[0] == 0, 60)
    assert requests.answered
    assert not requests.failed
    assert cluster.pods() == pods


def test_a_worker_leaves_once_a_budget_allows_it_and_comes_back(cluster: Cluster) -> None:
    worker = next(iter(cluster.pods().values())).split()[1]

    def require(pods: int) -> None:
        cluster.kubectl("patch", "poddisruptionbudget", "web", "--patch", f'{{"spec": {{"minAvailable": {pods}}}}}')

    require(2)
    done = run_cpkit("node", "remove", "-i", cluster.lab.name, worker, "--yes", timeout=TIMEOUT)
    require(1)
    assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
    assert f"{worker}: it cannot be drained: the PodDisruptionBudget web in default does not let web-" in done.stderr
    cluster.wait_until_healthy()
    with undisturbed(cluster, drains=True):
        cpkit(cluster, "node", "remove", worker, "--yes")
        cpkit(cluster, "node", "add", "--worker", f"{worker}={cluster.lab.address(worker)}", "--yes")
    cluster.wait_until_healthy()
