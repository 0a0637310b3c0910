"""Back up a failing cluster, and recover from losing two members or all machines. The tests run in order."""

import json
import shutil
import signal
import threading
from contextlib import contextmanager
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from random import Random

import pytest

from cpkit.backup import keys
from cpkit.backup.catalog import find_backup
from cpkit.backup.files import NODE_FILES, archive_name, unpack
from cpkit.backup.store import open_store
from cpkit.backup.verify import verify_backup
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.kube import default_kubeconfig_path, tls_context
from cpkit.snapshot.etcd import open_member
from tests.e2e.background import in_background
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.journal import Role, roles_started
from tests.e2e.lab import TIMEOUT, configure_backups, cpkit, run_cpkit, with_variables
from tests.e2e.rotation import this_round

pytestmark = pytest.mark.long(minutes=15)

NAMESPACE = "kept"
CONFIGMAPS = 20
PADDING = 200  # values of 1 MB, so that a backup takes long enough to be interrupted
STREAMING = 20_000_000  # bytes in the backup location that show that the snapshot is streaming


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """The directory with the backup key and the backup locations."""
    return tmp_path_factory.mktemp("backups")


@pytest.fixture(scope="module")
def cluster(make_lab, directory, tmp_path_factory):
    lab = make_lab(nodes=3, balancers=1, addons=False)
    configure_backups(lab, directory)
    cluster = bootstrap(lab, tmp_path_factory.mktemp("kubeconfig"))
    cluster.kubectl("create", "namespace", NAMESPACE)
    for number in range(CONFIGMAPS):
        cluster.kubectl("create", "configmap", f"c{number}", "-n", NAMESPACE, f"--from-literal=n={number}")
    cluster.kubectl("create", "secret", "generic", "hidden", "-n", NAMESPACE, "--from-literal=word=shown")
    return cluster


def backup(cluster, store, *words):
    """Take a backup and return its manifest."""
    return cluster.lab.json("backup", "etcd", "--store", str(store), *words)["backup"]


def listing(cluster, store):
    return cluster.lab.json("backup", "list", "--store", str(store))


def verify_latest(store, directory):
    with open_store(str(store)) as opened:
        return verify_backup(opened, find_backup(opened, "latest"), keys.read_identities(directory / "backup.key"))


def test_a_backup_has_everything_that_a_restore_needs(cluster, directory):
    store = directory / "offsite"
    name = backup(cluster, store)["name"]
    assert [listed["name"] for listed in listing(cluster, store)["backups"]] == [name]
    verified = verify_latest(store, directory)
    manifest = verified.manifest
    assert {member.node for member in manifest.hashes} == {"cp1", "cp2", "cp3"}
    assert len({member.hash for member in manifest.hashes}) == 1
    assert manifest.source.quorum
    assert not manifest.source.leader
    live = cluster.kubectl("get", "configmaps", "--all-namespaces", "--output=name").splitlines()
    assert manifest.resources["configmaps"] == len(live)
    paths = {archive_name(path): path for path in NODE_FILES if archive_name(path) in verified.digests}
    assert "pki/ca.key" in paths
    for name, path in paths.items():
        assert f"{verified.digests[name]}  -" in cluster.on_each(f"sha256sum < {path}").values(), name
    assert verified.files["inventory/hosts.yml"] == (cluster.lab.inventory / "hosts.yml").read_bytes()


def test_no_private_key_reaches_the_administrators_disk_in_clear_text(cluster, directory):
    secret = cluster.lab.on("cp1", "cat /etc/kubernetes/pki/ca.key").splitlines()[1].encode()
    for root in (directory / "offsite", cluster.lab.cluster_state):
        files = [path for path in root.rglob("*") if path.is_file()]
        assert files
        assert not [path for path in files if secret in path.read_bytes()]


def test_an_unencrypted_backup_has_private_keys_only_with_a_second_option(cluster, tmp_path):
    def names_in(store):
        return set(unpack(next(store.glob("*.tar")).read_bytes()))

    assert "pki/ca.key" in backup(cluster, tmp_path / "clear", "--no-encrypt")["without"]
    names = names_in(tmp_path / "clear")
    assert "pki/ca.crt" in names
    assert not {name for name in names if name.endswith(".key") or name == "encryption.yaml"}
    backup(cluster, tmp_path / "keys", "--no-encrypt", "--include-keys-in-clear")
    assert {"pki/ca.key", "encryption.yaml"} <= names_in(tmp_path / "keys")
    cluster.lab.cpkit("backup", "etcd", "--include-keys-in-clear", code=Exit.USAGE)


def test_backups_are_verified_and_pruned_by_the_inventorys_rules(cluster, directory):
    lab = cluster.lab
    _, newest = (lab.json("backup", "etcd")["backup"]["name"] for _ in range(2))
    lab.cpkit("backup", "verify", "--all", "--identity", str(directory / "backup.key"))
    with with_variables(lab, backup_keep_last=1):
        lab.cpkit("backup", "prune", "--yes")
    (left,) = lab.json("backup", "list")["backups"]
    assert left["name"] == newest
    assert left["verified"]


# Lost quorum


def object_uids(cluster):
    """Return the UIDs of the objects that every recovery must preserve."""
    items = json.loads(cluster.kubectl("get", "configmaps,secrets", "-n", NAMESPACE, "-o", "json"))["items"]
    return {f"{item['kind']}/{item['metadata']['name']}": item["metadata"]["uid"] for item in items}


def recover(cluster, directory, *words, code=Exit.OK):
    return cluster.lab.cpkit("etcd", "recover", "--identity", str(directory / "backup.key"), *words, code=code)


def test_without_quorum_a_backup_works_and_a_rebuild_is_refused_while_members_can_return(cluster, directory, tmp_path):
    lab, confirm = cluster.lab, ("--confirm", cluster.lab.name)
    recover(cluster, directory, *confirm, code=Exit.REFUSED)  # quorum is not lost
    lab.on("cp3", "systemctl stop etcd")
    lab.node_command("stop", "cp2")
    try:
        source = backup(cluster, tmp_path)["source"]
        assert (source["node"], source["quorum"]) == ("cp1", False)
        lab.cpkit("backup", "etcd", "--store", str(tmp_path), "--member", "cp3", code=Exit.UNKNOWN)
        for words in (confirm, ("--dry-run",), (*confirm, "--lost", "cp2"), (*confirm, "--lost", "cp3")):
            assert "--lost cp2,cp3" in recover(cluster, directory, *words, code=Exit.REFUSED).stderr
    finally:
        lab.node_command("start", "cp2")
        lab.on("cp3", "systemctl start --no-block etcd")
    assert cluster.wait_until_healthy(120).voters == (3, 3)


def test_quorum_is_rebuilt_after_losing_two_of_three_members(cluster, directory):
    lab, before = cluster.lab, object_uids(cluster)
    cluster.on_each("systemctl stop etcd; mv /var/lib/etcd/member /root/lost", ["cp2", "cp3"], timeout=40)
    recover(cluster, directory, "--lost", "cp2,cp3", "--dry-run")
    assert [survivor["node"] for survivor in lab.report("etcd-recover")["loss"]["survivors"]] == ["cp1"]
    recover(cluster, directory, "--lost", "cp2,cp3", "--confirm", lab.name)
    assert object_uids(cluster) == before
    assert cluster.wait_until_healthy().voters == (3, 3)
    assert lab.on("cp1", "ls -d /var/lib/etcd.before-*/member")


# Faults while a snapshot is streaming


@pytest.fixture(scope="module")
def large_cluster(cluster):
    """The cluster with a database of 200 MB."""
    with open_member(load_inventory(cluster.lab.inventory).control_plane[0], timeout=30) as client:
        for number in range(PADDING):
            client.etcd3.put(f"/padding/{number}", Random(number).randbytes(1_000_000))
    return cluster


@contextmanager
def streaming_backup(cluster, store):
    """Start a backup from cp2, and yield it once its snapshot is streaming."""
    with in_background(cluster.lab, "backup", "etcd", "--store", str(store), "--member", "cp2") as run:
        run.wait_until(lambda: any(path.stat().st_size > STREAMING for path in store.glob("*.db*")))
        yield run


@pytest.mark.parametrize("fault", ["KILL", "STOP"])
def test_a_member_that_dies_or_freezes_while_streaming_leaves_no_backup(large_cluster, tmp_path, fault):
    with streaming_backup(large_cluster, tmp_path) as run:
        run.process.send_signal(signal.SIGSTOP)  # so that the stream cannot end before the member does
        try:
            large_cluster.lab.on("cp2", f"systemctl kill --signal={fault} etcd")
            run.process.send_signal(signal.SIGCONT)
            assert run.wait(timeout=90) == Exit.UNKNOWN, run.output
        finally:
            large_cluster.lab.on("cp2", "systemctl kill --signal=CONT etcd || true")
        assert "cp2" in run.events[-1]["message"]
    assert list(tmp_path.iterdir()) == []
    large_cluster.wait_until_healthy(90)


def test_a_member_partitioned_while_streaming_gives_a_consistent_backup(large_cluster, directory, tmp_path):
    lab = large_cluster.lab
    with streaming_backup(large_cluster, tmp_path) as run:
        run.process.send_signal(signal.SIGSTOP)
        try:
            lab.node_command("partition", "cp2")
            run.process.send_signal(signal.SIGCONT)
            assert run.wait(timeout=90) == Exit.OK, run.output
        finally:
            cpkit("lab", "heal", lab.name)
    manifest = verify_latest(tmp_path, directory).manifest
    assert manifest.source.node == "cp2"
    assert manifest.hashes[0].revision == manifest.revision
    assert manifest.resources["(not of Kubernetes)"] >= PADDING
    for node in load_inventory(lab.inventory).control_plane:
        with open_member(node, timeout=30) as client:
            assert client.hash_kv(manifest.revision).hash == manifest.hashes[0].hash, node.name
    large_cluster.wait_until_healthy(90)


def test_an_interrupted_backup_is_not_listed(large_cluster, tmp_path):
    with streaming_backup(large_cluster, tmp_path) as run:
        run.press_ctrl_c()
    assert list(tmp_path.iterdir()) == []
    with streaming_backup(large_cluster, tmp_path) as run:
        run.kill()
    listed = listing(large_cluster, tmp_path)
    assert (listed["backups"], len(listed["leftovers"])) == ([], 1)
    name = backup(large_cluster, tmp_path)["name"]
    assert [listed["name"] for listed in listing(large_cluster, tmp_path)["backups"]] == [name]


# All machines lost


@contextmanager
def count_configmaps(context, hosts):
    """List ConfigMaps from each host while the body runs, and collect how many each answer has."""
    stopped, counts = threading.Event(), []

    def list_from(host):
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


def test_a_backup_is_restored_to_new_machines_after_losing_all(cluster, directory, make_lab):
    before, administrator = object_uids(cluster), tls_context(cluster.kubeconfig.read_text())
    token = cluster.kubectl("create", "token", "default", "-n", NAMESPACE, "--duration=1h")
    (saved,) = listing(cluster, directory / "offsite")["backups"]

    lab = make_lab(nodes=3, balancers=1, addons=False)  # deletes the first one
    hosts = lab.inventory / "hosts.yml"
    hosts.write_text(hosts.read_text().replace(" cp", " n"))
    inventory = load_inventory(lab.inventory)
    addresses = {node.name: node.address for node in inventory.control_plane}
    assert set(addresses) == {"n1", "n2", "n3"}
    words = ["restore", "etcd", "--store", str(directory / "offsite"), "--identity", str(directory / "backup.key")]
    words += ["--confirm", lab.name]
    assert "--other-machines" in lab.cpkit(*words, code=Exit.USAGE).stderr
    assert "--other-machines" in lab.cpkit(*words, saved["name"], code=Exit.REFUSED).stderr
    words += [saved["name"], "--other-machines"]
    lab.cpkit(*words, "--dry-run")
    assert lab.restore_stage("cp1") == ""

    (point,) = this_round(["the keys are installed", "the data is prepared"], 1)
    with count_configmaps(administrator, [inventory.endpoint.host, *addresses.values()]) as counts:
        with in_background(lab, *words) as run:
            if "keys" in point:
                run.wait_for_journal(lambda events: roles_started(events, Role.etcd_restore, Role.artifacts))
            else:
                run.wait_until(lambda: lab.restore_stage("cp1") not in {"", "begun"})
            run.kill()
        bootstrapped = run_cpkit("bootstrap", "-i", lab.name, "--yes", timeout=TIMEOUT)
        assert bootstrapped.returncode != Exit.OK, "an empty cluster was started with the CA of the lost one"
        lab.cpkit(*words)
        wait_until(lambda: bool(counts), 30, lambda: "no client got an answer")
    assert set(counts) == {CONFIGMAPS + 1}, "no client saw an empty cluster; every namespace also has the CA"
    lab.cpkit("bootstrap", "--yes")

    restored = Cluster(lab, Path(shutil.move(default_kubeconfig_path(lab.name), directory / "moved.conf")))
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
    assert restored.wait_until_healthy().voters == (3, 3)
