"""Back up a cluster, also without quorum and while members, the network or the operator's machine fail."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from cpkit.backup import keys
from cpkit.backup.archive import NODE_FILES, archive_name, unpack
from cpkit.backup.store import find_backup, open_store
from cpkit.backup.verify import VerifiedBackup, verify_backup
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.etcd import open_member
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=7)

PADDING = 200  # values of 1 MB, so that a backup takes long enough to be interrupted
STREAMING = 20_000_000  # bytes in the store that show that the snapshot is streaming


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """A cluster whose inventory has a backup store and a recipient for encryption."""
    cluster = bootstrap(make_lab(nodes=3, balancers=1), tmp_path_factory.mktemp("kubeconfig"))
    folder = tmp_path_factory.mktemp("backups")
    recipient = run_cpkit("backup", "key", str(folder / "backup.key")).stdout.strip()
    with (cluster.lab.inventory / "group_vars" / "all.yml").open("a") as file:
        file.write(f"backup_store: {folder}/store\nbackup_recipients: [{recipient}]\nbackup_keep_last: 2\n")
    return cluster


@pytest.fixture(scope="module")
def folder(cluster: Cluster) -> Path:
    return Path(load_inventory(cluster.lab.inventory).spec.backup_store).parent


def backup(cluster: Cluster, *words: str) -> dict[str, Any]:
    done = run_cpkit("backup", "etcd", "-i", cluster.lab.name, "-o", "json", *words)
    assert done.returncode == 0, done.stderr
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result


def list_backups(cluster: Cluster, folder: Path | None = None) -> dict[str, Any]:
    where = ("--store", str(folder)) if folder else ()
    done = run_cpkit("backup", "list", "-i", cluster.lab.name, "-o", "json", *where)
    assert done.returncode == 0, done.stderr
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def verify_latest(store_folder: Path, folder: Path) -> VerifiedBackup:
    with open_store(str(store_folder)) as store:
        return verify_backup(store, find_backup(store, "latest"), keys.read_identities(folder / "backup.key"))


def test_a_backup_has_everything_that_a_restore_needs(cluster: Cluster, folder: Path) -> None:
    cluster.kubectl("create", "configmap", "kept", "--from-literal=a=b")
    result = backup(cluster)
    name = result["backup"]["name"]
    assert [each["name"] for each in list_backups(cluster)["backups"]] == [name]
    found = verify_latest(folder / "store", folder)
    manifest = found.manifest
    assert {each.node for each in manifest.hashes} == {"cp1", "cp2", "cp3"}
    assert len({each.hash for each in manifest.hashes}) == 1
    assert manifest.source.quorum
    assert not manifest.source.leader
    live = cluster.kubectl("get", "configmaps", "--all-namespaces", "--output=name").splitlines()
    assert manifest.resources is not None
    assert manifest.resources["configmaps"] == len(live)
    paths = {archive_name(path): path for path in NODE_FILES}
    for name, digest in found.digests.items():
        if name in paths:
            assert f"{digest}  -" in cluster.on_each(f"sha256sum < {paths[name]}").values(), name
    assert found.files["inventory/hosts.yml"] == (cluster.lab.inventory / "hosts.yml").read_bytes()


def test_a_drill_restores_a_backup_on_the_operators_machine(cluster: Cluster, folder: Path) -> None:
    cluster.kubectl("create", "secret", "generic", "db", "--from-literal=password=hunter2")
    result = backup(cluster)
    words = ("-i", cluster.lab.name, "--identity", str(folder / "backup.key"))
    done = run_cpkit("backup", "verify", "latest", "--drill", "-o", "json", *words)
    assert done.returncode == 0, done.stderr + done.stdout
    drill = json.loads(done.stdout)[0]["drill"]
    assert drill["hash"] == result["backup"]["hashes"][0]["hash"]
    assert drill["secrets"] == result["backup"]["resources"]["secrets"] > 0
    assert list_backups(cluster)["backups"][0]["proven"]["drill"] == drill


def test_no_secret_reaches_the_operators_disk(cluster: Cluster, folder: Path) -> None:
    backup(cluster)
    secret = cluster.on_each("cat /etc/kubernetes/pki/ca.key", ["cp1"])["cp1"].splitlines()[1].encode()
    runs = Path.home() / ".local/state/cpkit/clusters" / cluster.lab.name
    for root in (folder, runs):
        files = [path for path in root.rglob("*") if path.is_file()]
        assert files
        assert not [path for path in files if secret in path.read_bytes()]


def names_in(folder: Path) -> set[str]:
    return set(unpack(next(folder.glob("*.tar")).read_bytes()))


def test_an_unencrypted_backup_has_private_keys_only_with_a_second_option(cluster: Cluster, tmp_path: Path) -> None:
    result = backup(cluster, "--no-encrypt", "--store", str(tmp_path / "clear"))
    names = names_in(tmp_path / "clear")
    assert "pki/ca.crt" in names
    assert not {name for name in names if name.endswith(".key") or name == "encryption.yaml"}
    assert "pki/ca.key" in result["backup"]["without"]
    backup(cluster, "--no-encrypt", "--include-keys-in-clear", "--store", str(tmp_path / "keys"))
    assert {"pki/ca.key", "encryption.yaml"} <= names_in(tmp_path / "keys")
    assert run_cpkit("backup", "etcd", "-i", cluster.lab.name, "--include-keys-in-clear").returncode == 2


def test_backups_are_verified_and_pruned(cluster: Cluster, folder: Path) -> None:
    while len(list_backups(cluster)["backups"]) < 3:
        backup(cluster)
        time.sleep(1.1)  # names differ by the second
    words = ("-i", cluster.lab.name, "--identity", str(folder / "backup.key"))
    done = run_cpkit("backup", "verify", "latest", *words)
    assert done.returncode == 0, done.stderr
    assert "is intact" in done.stdout
    newest = list_backups(cluster)["backups"][0]
    assert newest["verified"]
    done = run_cpkit("backup", "prune", "-i", cluster.lab.name, "--yes")
    assert done.returncode == 0, done.stderr
    left = list_backups(cluster)["backups"]
    assert len(left) == 2
    assert left[0]["name"] == newest["name"]
    assert run_cpkit("backup", "verify", "--all", *words).returncode == 0


@pytest.fixture(scope="module")
def large_cluster(cluster: Cluster) -> Cluster:
    """The cluster with a database of 200 MB."""
    nodes = load_inventory(cluster.lab.inventory).control_plane
    with open_member(nodes[0], timeout=30) as client:
        for number in range(PADDING):
            client.etcd3.put(f"/padding/{number}", os.urandom(1_000_000))
    return cluster


def start_backup(cluster: Cluster, store: Path, *words: str) -> subprocess.Popen[str]:
    """Start a backup from cp2, and wait until its snapshot is streaming."""
    argv = [
        sys.executable,
        "-m",
        "cpkit",
        "backup",
        "etcd",
        "-i",
        cluster.lab.name,
        "--store",
        str(store),
        "--member",
        "cp2",
    ]
    process = subprocess.Popen([*argv, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def streaming() -> bool:
        assert process.poll() is None, process.communicate()
        return any(path.stat().st_size > STREAMING for path in store.glob("*.db*"))

    wait_until(streaming, 60)
    return process


@pytest.mark.parametrize("fault", ["KILL", "STOP"])
def test_a_member_that_dies_or_freezes_while_streaming_leaves_no_backup(
    large_cluster: Cluster, tmp_path: Path, fault: str
) -> None:
    process = start_backup(large_cluster, tmp_path)
    process.send_signal(signal.SIGSTOP)  # so that the stream cannot end before the member does
    try:
        large_cluster.on_each(f"systemctl kill --signal={fault} etcd", ["cp2"])
        process.send_signal(signal.SIGCONT)
        out, err = process.communicate(timeout=90)
    finally:
        process.send_signal(signal.SIGCONT)
        large_cluster.on_each("systemctl kill --signal=CONT etcd || true", ["cp2"])
    assert process.returncode == 4, out + err
    assert "cp2: " in err.splitlines()[-2] + err.splitlines()[-1]
    assert "Traceback" not in err
    assert list(tmp_path.iterdir()) == []
    result = list_backups(large_cluster, tmp_path)
    assert result.pop("store") == str(tmp_path)
    assert result == {key: [] for key in ("backups", "broken", "leftovers")}
    large_cluster.wait_until_healthy(90)


def test_a_member_partitioned_while_streaming_gives_a_consistent_backup(
    large_cluster: Cluster, folder: Path, tmp_path: Path
) -> None:
    process = start_backup(large_cluster, tmp_path)
    process.send_signal(signal.SIGSTOP)
    try:
        assert run_cpkit("lab", "partition", f"{large_cluster.lab.name}/cp2").returncode == 0
        process.send_signal(signal.SIGCONT)
        out, err = process.communicate(timeout=90)
    finally:
        process.send_signal(signal.SIGCONT)
        run_cpkit("lab", "heal", large_cluster.lab.name)
    assert process.returncode == 0, out + err
    manifest = verify_latest(tmp_path, folder).manifest
    assert manifest.source.node == "cp2"
    first = manifest.hashes[0]
    assert first.revision == manifest.revision
    for node in load_inventory(large_cluster.lab.inventory).control_plane:
        with open_member(node, timeout=30) as client:
            assert client.hash_kv(manifest.revision).hash == first.hash, node.name
    assert manifest.keys
    large_cluster.wait_until_healthy(90)


def test_a_backup_killed_while_streaming_is_not_listed(large_cluster: Cluster, tmp_path: Path) -> None:
    process = start_backup(large_cluster, tmp_path)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=30)
    result = list_backups(large_cluster, tmp_path)
    assert result["backups"] == []
    assert len(result["leftovers"]) == 1  # the snapshot
    taken = backup(large_cluster, "--store", str(tmp_path))
    assert [each["name"] for each in list_backups(large_cluster, tmp_path)["backups"]] == [taken["backup"]["name"]]


def test_ctrl_c_removes_an_incomplete_backup(large_cluster: Cluster, tmp_path: Path) -> None:
    process = start_backup(large_cluster, tmp_path)
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=30)
    assert process.returncode == 130, err
    assert "Traceback" not in err
    assert list(tmp_path.iterdir()) == []


def test_a_backup_needs_no_quorum_and_records_its_absence(large_cluster: Cluster, folder: Path) -> None:
    try:
        large_cluster.on_each("systemctl stop etcd", ["cp1", "cp3"])
        result = backup(large_cluster, "--store", str(folder / "no-quorum"))
        done = run_cpkit(
            "backup", "etcd", "-i", large_cluster.lab.name, "--store", str(folder / "no-quorum"), "--member", "cp1"
        )
    finally:
        large_cluster.on_each("systemctl start --no-block etcd", ["cp1", "cp3"])
    assert result["backup"]["source"]["node"] == "cp2"
    assert not result["backup"]["source"]["quorum"]
    assert result["backup"]["resources"]["(not of Kubernetes)"] >= PADDING
    assert done.returncode == 4
    large_cluster.wait_until_healthy(90)
