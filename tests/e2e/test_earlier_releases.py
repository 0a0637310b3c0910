"""A cluster that an earlier release has installed is served by this version, with all that is in it."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from cpkit.errors import Exit
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster
from tests.e2e.earlier import as_it_wrote_it, install
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.load import load
from tests.e2e.workloads import start_workloads, undisturbed

pytestmark = pytest.mark.long(minutes=57)

NEWEST = [*version_table().minors.values()][-1].kubernetes


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A key for backups; what belongs to the releases is beside it."""
    path = tmp_path_factory.mktemp("releases") / "backup.key"
    path.with_suffix(".pub").write_text(run_cpkit("backup", "key", str(path)).stdout.strip())
    return path


@pytest.fixture(scope="module")
def cluster(key: Path, make_lab: LabFactory) -> Cluster:
    """A cluster of the second release, with its operator, Pods behind a Service and a backup."""
    earlier = install("908d81f", key.parent / "908d81f")
    lab = make_lab(nodes=3, balancers=1, workers=2)
    as_it_wrote_it(lab)
    recipient = key.with_suffix(".pub").read_text()
    with (lab.inventory / "group_vars" / "all.yml").open("a") as file:
        file.write(f"backup_store: {key.parent}/store\nbackup_recipients: [{recipient}]\n")
    kubeconfig = key.parent / f"{lab.name}.conf"
    earlier("bootstrap", "-i", lab.name, "--yes", "--kubeconfig", str(kubeconfig))
    cluster = Cluster(lab, kubeconfig, "")
    earlier("lab", "operator", lab.name)
    start_workloads(cluster)
    cluster.kubectl("create", "configmap", "kept", "--from-literal", "number=1")
    earlier("backup", "etcd", "-i", lab.name)
    return cluster


def cpkit(cluster: Cluster, *words: str, code: int = Exit.OK) -> str:
    group = 2 if words[0] in {"backup", "operator", "restore", "upgrade"} else 1
    done = run_cpkit(*words[:group], "-i", cluster.lab.name, *words[group:], timeout=TIMEOUT)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def test_it_is_healthy_and_brought_forward_under_load(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    with undisturbed(cluster):
        cpkit(cluster, "reconfigure", "--yes")
    cpkit(cluster, "plan")
    runtimes = cluster.kubectl("get", "nodes", "-o", "jsonpath={..containerRuntimeVersion}").split()
    assert runtimes == [f"containerd://{version_table().minor(version_table().meant()).containerd}"] * 5


def test_its_backup_opens(cluster: Cluster, key: Path) -> None:
    (backup,) = json.loads(cpkit(cluster, "backup", "list", "-o", "json"))["backups"]
    cpkit(cluster, "backup", "verify", backup["name"], "--drill", "--identity", str(key))


def test_its_certificates_are_renewed_and_its_nodes_upgraded_under_load(cluster: Cluster) -> None:
    with undisturbed(cluster):
        cpkit(cluster, "rotate-certs", "--all", "--yes")
    with undisturbed(cluster, drains=True):
        cpkit(cluster, "upgrade", "rolling", "--to", str(NEWEST), "--yes")


def test_its_operator_is_replaced_and_knows_its_resources(cluster: Cluster) -> None:
    before = cluster.kubectl("get", "controlplane", "cluster", "--namespace=cpkit", "-o", "jsonpath={.metadata.uid}")
    done = run_cpkit("lab", "operator", cluster.lab.name, timeout=TIMEOUT)
    assert done.returncode == Exit.OK, done.stdout + done.stderr
    assert (
        cluster.kubectl("get", "controlplane", "cluster", "--namespace=cpkit", "-o", "jsonpath={.metadata.uid}")
        == before
    )


def test_a_new_backup_is_restored(cluster: Cluster, key: Path) -> None:
    cpkit(cluster, "backup", "etcd")
    cluster.kubectl("delete", "configmap", "kept")
    words = ("latest", "--identity", str(key), "--confirm", cluster.lab.name)
    cpkit(cluster, "restore", "etcd", *words)
    assert cluster.kubectl("get", "configmap", "kept", "-o", "jsonpath={.data.number}") == "1"
    cluster.wait_until_healthy()


# The first release: a control plane alone, with timers on its nodes. Its inventories know fewer variables.


@pytest.fixture(scope="module")
def alone(key: Path, make_lab: LabFactory) -> Cluster:
    """A control plane of the first release, with its timer for certificates and a backup."""
    earlier = install("79ed106", key.parent / "79ed106", XDG_CACHE_HOME=str(key.parent / "cache"))
    binaries = str(key.parent / "binaries")  # it does not read the cache of today
    run_cpkit("artifacts", "export", "--version", str(version_table().unnamed), binaries, timeout=TIMEOUT)
    earlier("artifacts", "fetch", "--source", binaries)
    lab, folder = make_lab(nodes=3, balancers=1), key.parent / "inventory"
    as_it_wrote_it(lab)
    shutil.copytree(lab.inventory, folder)
    settings = folder / "group_vars" / "all.yml"
    store = f"backup_store: {key.parent}/first\nbackup_recipients: [{key.with_suffix('.pub').read_text()}]\n"
    yaml = YAML()
    variables = yaml.load(settings)
    for name in ("kubelet_config", "kube_proxy_config"):
        del variables[name]
    yaml.dump(variables, settings)
    for path in (settings, lab.inventory / "group_vars" / "all.yml"):
        with path.open("a") as file:
            file.write(store)
    kubeconfig = key.parent / f"{lab.name}.conf"
    earlier("bootstrap", "-i", str(folder), "--yes", "--kubeconfig", str(kubeconfig))
    earlier("rotate-certs", "schedule", "-i", str(folder), "--yes")
    cluster = Cluster(lab, kubeconfig, "")
    cluster.kubectl("create", "configmap", "kept", "--from-literal", "number=1")
    earlier("backup", "etcd", "-i", str(folder))
    return cluster


@contextmanager
def none_lost(cluster: Cluster) -> Iterator[None]:
    with load(cluster.kubeconfig, each=1, pace=0.2) as clients:
        yield
    assert clients.written
    assert not clients.failures, clients.failures
    assert not (lost := clients.lost_writes()), lost


def test_a_control_plane_alone_is_healthy_and_brought_forward_without_kubelets(alone: Cluster) -> None:
    health = alone.wait_until_healthy()
    assert "node.timers" in {check for check, _ in health.problems("warn")}
    with none_lost(alone):
        cpkit(alone, "reconfigure", "--yes")
    cpkit(alone, "plan")
    assert {*alone.on_each("ls /etc/systemd/system | grep kubelet || true").values()} == {""}


def test_its_backup_is_restored(alone: Cluster, key: Path) -> None:
    alone.kubectl("delete", "configmap", "kept")
    cpkit(alone, "restore", "etcd", "latest", "--identity", str(key), "--confirm", alone.lab.name)
    assert alone.kubectl("get", "configmap", "kept", "-o", "jsonpath={.data.number}") == "1"
    alone.kubectl("get", "clusterrolebinding", "kubeadm:apiserver-kubelet-client")  # which the backup lacks


def test_it_is_looked_after_as_any_other(alone: Cluster) -> None:
    with none_lost(alone):
        cpkit(alone, "rotate-certs", "--all", "--yes")
        cpkit(alone, "upgrade", "rolling", "--to", str(NEWEST), "--yes")


def test_its_timers_go_when_something_else_has_taken_over(alone: Cluster) -> None:
    cpkit(alone, "reconfigure", "--remove-timers", "--yes")
    assert {*alone.on_each("systemctl list-timers --all | grep cpkit || true").values()} == {""}
    assert "node.timers" not in {check for check, _ in alone.wait_until_healthy().problems("warn")}


def test_it_gets_kubelets_when_asked_and_keeps_its_own_dns(alone: Cluster) -> None:
    image = f"registry.k8s.io/coredns/coredns:v{version_table().coredns}"  # the one that the nodes have
    kubeadm = "/opt/cpkit/kubeadm/current/kubeadm init phase addon coredns --kubeconfig /etc/kubernetes/admin.conf"
    alone.lab.on("cp1", f"{kubeadm} --service-cidr 10.96.0.0/12")
    alone.kubectl("set", "image", "--namespace=kube-system", "deployment/coredns", f"coredns={image}")
    settings = ("get", "configmap", "coredns", "--namespace=kube-system", "-o", "jsonpath={.metadata.uid} {.data}")
    before = alone.kubectl(*settings)
    cpkit(alone, "bootstrap", "--kubelets", "--yes", "--kubeconfig", str(alone.kubeconfig))
    assert alone.kubectl(*settings) == before
    assert len(alone.ready_since()) == len(alone.control_plane)
    cpkit(alone, "plan")
