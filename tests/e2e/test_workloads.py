"""Change kubelets, lose machines and restore a cluster while workloads run in it. The tests run in order."""

import pytest

from cpkit.errors import Exit
from cpkit.lab.engine import find_engine
from tests.e2e.certificates import PKI, credentials, read_authorities, renewed, serials, sign_requests
from tests.e2e.cluster import bootstrap, wait_until
from tests.e2e.journal import Role, changed_hosts, events_of, turns
from tests.e2e.lab import configure_backups, cpkit, kubelet_config, with_variables
from tests.e2e.workloads import start_workloads, undisturbed

pytestmark = pytest.mark.long(minutes=19)


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """The directory with the kubeconfig, the backups and their key."""
    return tmp_path_factory.mktemp("workloads")


@pytest.fixture(scope="module")
def cluster(make_lab, directory):
    lab = make_lab(nodes=1, balancers=1, workers=2)
    configure_backups(lab, directory)
    cluster = bootstrap(lab, directory)
    start_workloads(cluster)
    return cluster


def lose(lab, node):
    """Destroy a machine with its disk, and start an empty one in its place."""
    find_engine().client.container.remove(f"cpkit-{lab.name}-{node}", force=True, volumes=True)
    cpkit("lab", "up", lab.name)


def test_certificates_are_signed_by_an_external_ca_without_a_restart(cluster, tmp_path):
    lab, requests, leaves = cluster.lab, tmp_path / "requests", ("apiserver", "etcd/server", "scheduler", "admin.conf")
    words = ("rotate-certs", "--only", ",".join((*leaves, "kubelet")), "--csr-dir", str(requests), "--yes")
    places = {("cp1", leaf) for leaf in leaves} | {(node, "kubelet") for node in ("cp1", "wk1", "wk2")}
    authorities, before, starts = read_authorities(lab), serials(lab), cluster.unit_starts()
    move_keys = f"cd {PKI} && for ca in ca front-proxy-ca etcd/ca; do mv $ca.key"
    lab.on("cp1", f"{move_keys} $ca.key.away; done")
    try:
        lab.cpkit("certs")  # the key of a CA may be kept elsewhere
        assert "--csr-dir" in lab.cpkit("rotate-certs", "--only", "scheduler", "--yes", code=Exit.REFUSED).stderr
        with undisturbed(cluster):
            lab.cpkit(*words)
            assert len(list(requests.rglob("*.csr"))) == len(places)
            assert not any(b"PRIVATE KEY" in path.read_bytes() for path in requests.rglob("*") if path.is_file())
            sign_requests(requests, authorities, tmp_path)
            signed = requests / "wk2/kubelet.crt"
            good = signed.read_text()
            signed.write_text((requests / "wk1/kubelet.crt").read_text())
            assert "wk2/kubelet.crt" in lab.cpkit(*words, code=Exit.USAGE).stderr
            assert not renewed(lab, before), "nothing is replaced until every certificate is valid"
            signed.write_text(good)
            lab.cpkit(*words)
        assert lab.report("rotate-signed")["availability"]["failed"] == 0
        assert cluster.unit_starts() == starts
        assert renewed(lab, before) == places
        after = credentials(lab)
        assert all(after[place]["level"] == "ok" and 89 <= after[place]["days_left"] <= 90 for place in places)
        assert lab.on("cp1", "ls -d /var/lib/cpkit/requests 2>/dev/null || true") == ""
        again = lab.json(*words)
        assert (again["asked"], again["taken"]) == ([], [])
    finally:
        lab.on("cp1", f"{move_keys}.away $ca.key; done")
    cluster.wait_until_healthy()


def test_a_kubelet_that_does_not_start_is_rolled_back(cluster):
    lab, checksum = cluster.lab, "sha256sum /var/lib/kubelet/config.yaml"
    before = cluster.on_each(checksum, ["cp1", "wk1", "wk2"])
    with with_variables(lab, kubelet_config=kubelet_config(lab, maxPods=-1)), undisturbed(cluster, besides="cp1"):
        lab.cpkit("reconfigure", "--yes", code=Exit.FAILED)
    events = events_of(lab.runs("reconfigure")[-1])
    assert [(turn.nodes, turn.outcome) for turn in turns(events)] == [(["cp1"], "failed")]
    assert changed_hosts(events, Role.rollout) == {"cp1"}
    assert cluster.on_each(checksum, ["cp1", "wk1", "wk2"]) == before
    cluster.wait_until_healthy()


def test_pods_of_a_worker_run_again_after_a_power_cut(cluster):
    before = cluster.pods()
    cluster.lab.power_off("wk1")
    health = cluster.wait_for_health(lambda health: ("kubelet.ready", "wk1") in health.problems("fail", "unknown"), 90)
    assert health.voters == (1, 1)
    cluster.lab.node_command("start", "wk1")
    cluster.wait_until_healthy(120)
    cluster.kubectl("rollout", "status", "deployment/web", "--timeout=50s")
    assert {pod.split()[0] for pod in cluster.pods().values()} == {pod.split()[0] for pod in before.values()}


def test_a_worker_that_lost_its_disk_is_replaced(cluster):
    lose(cluster.lab, "wk2")
    cluster.lab.cpkit("node", "replace", "wk2", "--yes")
    cluster.wait_until_healthy()
    cpkit("lab", "web", cluster.lab.name)  # imports the image again, since a lab has no registry
    assert "wk2" in {pod.split()[1] for pod in cluster.pods().values()}


def test_pods_keep_running_while_the_control_plane_is_lost_and_restored(cluster, directory):
    lab, pods = cluster.lab, cluster.pods()
    lab.cpkit("backup", "etcd")
    with cluster.requests_to_service("wk1") as requests:
        lose(lab, "cp1")
        lab.cpkit("restore", "etcd", "latest", "--identity", str(directory / "backup.key"), "--confirm", lab.name)
        cluster.wait_until_healthy(120)
        wait_until(lambda: cluster.try_kubectl("wait", "node", "--all", "--for=condition=Ready")[0] == 0, 60)
    assert requests.answered
    assert not requests.failed
    assert cluster.pods() == pods


def test_a_worker_is_removed_and_added_again(cluster):
    lab, worker = cluster.lab, next(iter(cluster.pods().values())).split()[1]
    with undisturbed(cluster, drains=True):
        lab.cpkit("node", "remove", worker, "--yes")
        assert worker not in {*cluster.workers, *cluster.ready_since()}
        lab.cpkit("node", "add", "--worker", f"{worker}={lab.address(worker)}", "--yes")
    assert cluster.ready_since()[worker][0] == "True"
    cluster.wait_until_healthy()
