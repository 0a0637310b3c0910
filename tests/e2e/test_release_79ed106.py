"""Migrate a control plane that release 79ed106 installed, without kubelets and with timers. The tests run in order."""

import shutil

import pytest
from ruamel.yaml import YAML

from cpkit.versions import version_table
from tests.e2e.certificates import renewed, serials
from tests.e2e.cluster import Cluster
from tests.e2e.earlier import as_it_wrote_it, install
from tests.e2e.lab import configure_backups, cpkit
from tests.e2e.load import no_failed_requests

pytestmark = pytest.mark.long(minutes=23)

NEWEST = [*version_table().minors.values()][-1].kubernetes
LIGHT_LOAD = {"each": 1, "pace": 0.2}


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """The directory with the earlier release and its inventory, the kubeconfig, the backups and their key."""
    return tmp_path_factory.mktemp("release")


@pytest.fixture(scope="module")
def cluster(make_lab, directory):
    earlier = install("79ed106", directory / "79ed106", XDG_CACHE_HOME=str(directory / "cache"))
    binaries = str(directory / "binaries")  # that release cannot read today's cache
    cpkit("artifacts", "export", "--version", str(version_table().unnamed), binaries)
    earlier("artifacts", "fetch", "--source", binaries)
    lab = make_lab(nodes=3, balancers=1)
    as_it_wrote_it(lab)
    configure_backups(lab, directory)
    inventory, yaml = shutil.copytree(lab.inventory, directory / "inventory"), YAML()
    variables = yaml.load(inventory / "group_vars" / "all.yml")
    del variables["kubelet_config"], variables["kube_proxy_config"]  # unknown to that release
    yaml.dump(variables, inventory / "group_vars" / "all.yml")
    cluster = Cluster(lab, directory / "admin.conf")
    earlier("bootstrap", "-i", str(inventory), "--yes", "--kubeconfig", str(cluster.kubeconfig))
    earlier("rotate-certs", "schedule", "-i", str(inventory), "--yes")
    cluster.kubectl("create", "configmap", "kept", "--from-literal", "number=1")
    earlier("backup", "etcd", "-i", str(inventory))
    return cluster


def timers(cluster):
    return set(cluster.on_each("systemctl list-timers --all | grep cpkit || true").values()) - {""}


def test_it_is_healthy_and_migrates_without_getting_kubelets(cluster):
    assert "node.timers" in {check for check, _ in cluster.wait_until_healthy().problems("warn")}
    with no_failed_requests(cluster.kubeconfig, **LIGHT_LOAD):
        assert cluster.lab.json("reconfigure", "--yes")["changed"] > 0
    assert set(cluster.on_each("ls /etc/systemd/system | grep kubelet || true").values()) == {""}
    assert timers(cluster)


def test_its_backup_is_restored(cluster, directory):
    cluster.kubectl("delete", "configmap", "kept")
    (backup,) = cluster.lab.json("backup", "list")["backups"]  # unsigned, so `latest` would refuse it
    words = (backup["name"], "--identity", str(directory / "backup.key"), "--confirm", cluster.lab.name)
    cluster.lab.cpkit("restore", "etcd", *words)
    assert cluster.kubectl("get", "configmap", "kept", "-o", "jsonpath={.data.number}") == "1"
    cluster.kubectl("get", "clusterrolebinding", "kubeadm:apiserver-kubelet-client")  # which the backup lacks


def test_its_certificates_are_renewed_and_it_is_upgraded(cluster):
    lab, before = cluster.lab, serials(cluster.lab)
    with no_failed_requests(cluster.kubeconfig, **LIGHT_LOAD):
        lab.cpkit("rotate-certs", "--all", "--yes")
        assert renewed(lab, before) == {place for place, serial in before.items() if serial} != set()
        lab.cpkit("upgrade", "rolling", "--to", str(NEWEST), "--yes")
    after = lab.report("upgrade")["versions"]["after"]
    assert [versions["kube-apiserver"] for versions in after.values()] == [str(NEWEST)] * 3


def test_its_timers_are_removed_on_request(cluster):
    cluster.lab.cpkit("reconfigure", "--remove-timers", "--yes")
    assert not timers(cluster)
    assert "node.timers" not in {check for check, _ in cluster.wait_until_healthy().problems("warn")}


def test_it_gets_kubelets_on_request_and_keeps_its_own_dns(cluster):
    image = f"registry.k8s.io/coredns/coredns:v{version_table().coredns}"  # the one that the nodes have
    kubeadm = "/opt/cpkit/kubeadm/current/kubeadm init phase addon coredns --kubeconfig /etc/kubernetes/admin.conf"
    cluster.lab.on("cp1", f"{kubeadm} --service-cidr 10.96.0.0/12")
    cluster.kubectl("set", "image", "--namespace=kube-system", "deployment/coredns", f"coredns={image}")
    settings = ("get", "configmap", "coredns", "--namespace=kube-system", "-o", "jsonpath={.metadata.uid} {.data}")
    before = cluster.kubectl(*settings)
    cluster.lab.cpkit("bootstrap", "--kubelets", "--yes", "--kubeconfig", str(cluster.kubeconfig))
    assert cluster.kubectl(*settings) == before
    assert len(cluster.ready_since()) == len(cluster.control_plane)
    cluster.lab.cpkit("plan")
