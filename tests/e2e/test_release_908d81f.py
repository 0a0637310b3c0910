"""Migrate a cluster that release 908d81f installed, with its workloads, backup and operator. The tests run in order."""

import pytest

from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.earlier import as_it_wrote_it, install
from tests.e2e.lab import configure_backups, cpkit
from tests.e2e.workloads import start_workloads, undisturbed

pytestmark = pytest.mark.long(minutes=19)


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """The directory with the earlier release, the kubeconfig, the backups and their key."""
    return tmp_path_factory.mktemp("release")


@pytest.fixture(scope="module")
def cluster(make_lab, directory):
    earlier = install("908d81f", directory / "908d81f")
    lab = make_lab(nodes=3, balancers=1, workers=1)
    as_it_wrote_it(lab)
    configure_backups(lab, directory)
    cluster = Cluster(lab, directory / "admin.conf")
    earlier("bootstrap", "-i", lab.name, "--yes", "--kubeconfig", str(cluster.kubeconfig))
    earlier("lab", "operator", lab.name)
    start_workloads(cluster)
    earlier("backup", "etcd", "-i", lab.name)
    return cluster


def test_it_is_healthy_and_migrates_under_load(cluster):
    """`reconfigure` fails unless it ends without drift, so from here on this is like any current cluster."""
    cluster.wait_until_healthy()
    with undisturbed(cluster):
        assert cluster.lab.json("reconfigure", "--yes")["changed"] > 0
    runtimes = cluster.kubectl("get", "nodes", "-o", "jsonpath={..containerRuntimeVersion}").split()
    assert runtimes == [f"containerd://{version_table().minor(version_table().meant()).containerd}"] * 4


def test_its_backup_passes_a_drill(cluster, directory):
    (backup,) = cluster.lab.json("backup", "list")["backups"]
    (result,) = cluster.lab.json(
        "backup", "verify", backup["name"], "--drill", "--identity", str(directory / "backup.key")
    )
    assert result["drill"]["keys"] > 100


def test_its_operator_is_replaced_and_keeps_its_resources(cluster):
    def get(kind, name, path):
        return cluster.kubectl("get", kind, name, "--namespace=cpkit", f"--output=jsonpath={{{path}}}")

    def image():
        return get("deployment", "cpkit-operator", ".spec.template.spec.containers[0].image")

    uid, old_image = get("controlplane", "cluster", ".metadata.uid"), image()
    cpkit("lab", "operator", cluster.lab.name)
    assert image() != old_image
    assert get("controlplane", "cluster", ".metadata.uid") == uid
    wait_until(lambda: get("controlplane", "cluster", ".status.members") == "3/3", 120)
