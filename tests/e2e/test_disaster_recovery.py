"""Recover from the loss of two of three members, and of all machines with only a backup and its key."""

import fcntl
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from ssl import SSLContext

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.kube import tls_context
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=16)
NAMESPACE = "kept"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("loss")


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, folder: Path) -> Cluster:
    new = bootstrap(make_lab(nodes=3, balancers=1), folder)
    new.wait_until_healthy()
    new.kubectl("create", "namespace", NAMESPACE)
    for number in range(20):
        new.kubectl("create", "configmap", f"c{number}", "-n", NAMESPACE, f"--from-literal=n={number}")
    new.kubectl("create", "secret", "generic", "hidden", "-n", NAMESPACE, "--from-literal=word=shown")
    (folder / "store").mkdir()
    run_cpkit("backup", "key", str(folder / "key"))
    return new


def object_uids(cluster: Cluster) -> dict[str, str]:
    """Return the UIDs of the objects that every recovery must preserve."""
    words = ("get", "configmaps,secrets", "-n", NAMESPACE, "-o", "json")
    code, out, error = cluster.try_kubectl(*words)
    assert code == 0, error
    return {f"{each['kind']}/{each['metadata']['name']}": each["metadata"]["uid"] for each in json.loads(out)["items"]}


def recover(cluster: Cluster, folder: Path, *more: str) -> subprocess.CompletedProcess[str]:
    words = ("-i", cluster.lab.name, "--store", str(folder / "store"), "--identity", str(folder / "key"))
    return run_cpkit("etcd", "recover", *words, *more, timeout=TIMEOUT)


def test_quorum_is_not_rebuilt_while_starting_etcd_suffices(cluster: Cluster, folder: Path) -> None:
    name = cluster.lab.name
    healthy = recover(cluster, folder, "--confirm", name)
    assert (healthy.returncode, "quorum is not lost" in healthy.stderr) == (Exit.REFUSED, True)
    cluster.on_each("systemctl stop etcd", ["cp2", "cp3"], timeout=40)
    try:
        for more in (("--confirm", name), ("--dry-run",), ("--confirm", name, "--lost", "cp2")):
            stopped_etcd = recover(cluster, folder, *more)
            assert stopped_etcd.returncode == Exit.REFUSED, stopped_etcd.stderr
            assert "cp3: etcd is down, its data is intact" in stopped_etcd.stderr
    finally:
        cluster.on_each("systemctl start etcd", ["cp2", "cp3"], timeout=60)
    cluster.wait_until_healthy()


def test_quorum_is_not_rebuilt_while_starting_machines_suffices(cluster: Cluster, folder: Path) -> None:
    name = cluster.lab.name
    for node in ("cp2", "cp3"):
        cluster.lab.node_command("stop", node)
    try:
        for more in (("--confirm", name), ("--dry-run",)):
            stopped_machines = recover(cluster, folder, *more)
            assert stopped_machines.returncode == Exit.REFUSED, stopped_machines.stderr
            assert "cp2: the machine does not answer" in stopped_machines.stderr
    finally:
        for node in ("cp2", "cp3"):
            cluster.lab.node_command("start", node)
    cluster.wait_until_healthy(120)


def test_quorum_is_rebuilt_after_losing_two_of_three_members(cluster: Cluster, folder: Path) -> None:
    name, before = cluster.lab.name, object_uids(cluster)
    cluster.on_each("systemctl stop etcd; mv /var/lib/etcd/member /root/lost", ["cp2", "cp3"], timeout=40)
    dry_run = recover(cluster, folder, "--lost", "cp2,cp3", "--dry-run")
    assert dry_run.returncode == 0, dry_run.stderr
    assert "→ cp1" in dry_run.stderr
    done = recover(cluster, folder, "--lost", "cp2,cp3", "--confirm", name)
    assert done.returncode == 0, done.stderr
    assert object_uids(cluster) == before
    assert cluster.wait_until_healthy().rc == 0
    assert "3 healthy" in cluster.wait_until_healthy().summary
    assert cluster.on_each("ls -d /var/lib/etcd.before-*/member", ["cp1"])["cp1"]


@contextmanager
def count_configmaps(context: SSLContext, hosts: list[str]) -> Iterator[list[int]]:
    """List ConfigMaps from each host while the body runs, and collect their number from each answer."""
    stopped, counts = threading.Event(), list[int]()

    def list_from(host: str) -> None:
        while not stopped.wait(0.05):
            connection = HTTPSConnection(host, 6443, context=context, timeout=2)
            try:
                connection.request("GET", f"/api/v1/namespaces/{NAMESPACE}/configmaps")
                answer = connection.getresponse()
                if answer.status == 200:
                    counts.append(len(json.loads(answer.read())["items"]))
            except (OSError, HTTPException):
                continue  # no API server answers yet
            finally:
                connection.close()

    threads = [threading.Thread(target=list_from, args=(host,)) for host in hosts]
    for thread in threads:
        thread.start()
    try:
        yield counts
    finally:
        stopped.set()
        for thread in threads:
            thread.join()


def kill_after(lab: Lab, words: list[str], task: str) -> None:
    """Run a restore, and kill it when a task is done on a node."""
    before = set(lab.runs("restore"))
    process = subprocess.Popen(
        [sys.executable, "-m", "cpkit", *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )

    def reached() -> bool:
        assert process.poll() is None, process.communicate()
        journals = [path / "run.jsonl" for path in set(lab.runs("restore")) - before]
        return any(f'"task": "{task}"' in path.read_text() for path in journals if path.exists())

    wait_until(reached, TIMEOUT, lambda: f"it never reached: {task}")
    process.kill()
    process.communicate()
    with (lab.cluster_state / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # wait until its last process has ended


def test_a_backup_is_restored_to_new_machines_after_losing_all(
    cluster: Cluster, folder: Path, make_lab: LabFactory
) -> None:
    before = object_uids(cluster)
    token = cluster.kubectl("create", "token", "default", "-n", NAMESPACE, "--duration=1h")
    administrator = tls_context(cluster.kubeconfig.read_text())
    store = folder / "remote"
    store.mkdir()
    recipient = next(line for line in (folder / "key").read_text().splitlines() if "public key" in line).split()[-1]
    backup = run_cpkit("backup", "etcd", "-i", cluster.lab.name, "--store", str(store), "--recipient", recipient)
    assert backup.returncode == 0, backup.stderr
    assert run_cpkit("lab", "down", cluster.lab.name).returncode == 0

    lab = make_lab(nodes=3, balancers=1)
    hosts = lab.inventory / "hosts.yml"
    hosts.write_text(hosts.read_text().replace(" cp", " n"))
    addresses = {node.name: node.address for node in load_inventory(lab.inventory).control_plane}
    assert set(addresses) == {"n1", "n2", "n3"}
    words = ["restore", "etcd", "-i", lab.name, "--store", str(store), "--identity", str(folder / "key")]
    unnamed = run_cpkit(*words, "--confirm", lab.name)
    assert (unnamed.returncode, "--other-machines" in unnamed.stderr) == (Exit.USAGE, True), unnamed.stderr
    words += [next(store.glob("*.json")).stem, "--confirm", lab.name]
    refused = run_cpkit(*words)
    assert (refused.returncode, "--other-machines" in refused.stderr) == (Exit.REFUSED, True), refused.stderr
    words.append("--other-machines")
    dry_run = run_cpkit(*words, "--dry-run", timeout=TIMEOUT)
    prepared = "the backup's keys are installed on n1, n2 and n3"
    assert (dry_run.returncode, prepared in dry_run.stderr) == (0, True), dry_run.stderr
    with count_configmaps(administrator, [load_inventory(lab.inventory).endpoint.host, *addresses.values()]) as counts:
        for task in ("Install the CAs and keys of the backup", "Create the new data beside the old"):
            kill_after(lab, words, task)
            bootstrapped = run_cpkit("bootstrap", "-i", lab.name, "--yes", timeout=TIMEOUT)
            assert bootstrapped.returncode != 0, "an empty cluster was started with the CA of the lost one"
        done = run_cpkit(*words, timeout=TIMEOUT)
        assert done.returncode == 0, done.stderr
        wait_until(lambda: bool(counts), 30, lambda: "no client got an answer")
    assert run_cpkit("bootstrap", "-i", lab.name, "--yes", timeout=TIMEOUT).returncode == 0
    assert set(counts) == {21}  # the 20, and the CA that every namespace has

    kubeconfig = Path.home() / ".kube" / f"{lab.name}.conf"
    restored = Cluster(lab, folder / "moved.conf")
    kubeconfig.rename(restored.kubeconfig)
    assert object_uids(restored) == before
    assert restored.kubectl("get", "secret", "hidden", "-n", NAMESPACE, "-o", "jsonpath={.data.word}") == "c2hvd24="
    review = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}}
    user = restored.kubectl("create", "-f", "-", "-o", "jsonpath={.status.user.username}", stdin=json.dumps(review))
    assert user == f"system:serviceaccount:{NAMESPACE}:default"
    for kind, path in {"endpoints": "..ip", "endpointslices": ".endpoints[*].addresses[*]"}.items():
        output = restored.kubectl("get", kind, "kubernetes", "-o", f"jsonpath={{{path}}}")
        assert set(output.split()) == set(addresses.values())
    leases = restored.kubectl(
        "get", "leases", "-n", "kube-system", "-o", "name", "-l", "apiserver.kubernetes.io/identity"
    )
    assert len(leases.split()) == len(addresses)
    health = restored.wait_until_healthy()
    assert (health.rc, "3 healthy" in health.summary) == (0, True)
