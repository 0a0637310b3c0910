"""Drills and `cpkit backup open` with a real etcd and API server; neither leaves anything behind."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from cpkit.backup.archive import Manifest
from cpkit.backup.catalog import find_backup
from cpkit.backup.keys import Recipients, make_identity
from cpkit.backup.store import open_store
from cpkit.pki.authorities import new_authorities
from cpkit.versions import version_table
from tests.contract import control_plane
from tests.contract.backups import take_backup
from tests.contract.processes import children
from tests.contract.schema1_backups import take_schema1_backup

TIMEOUT = 120.0


@pytest.fixture(scope="module")
def memory() -> Iterator[Path]:
    """A temporary directory in memory."""
    with tempfile.TemporaryDirectory(prefix="cpkit-test-", dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture(scope="module")
def origin(memory: Path) -> Iterator[control_plane.Cluster]:
    """A cluster with a few objects."""
    with control_plane.cluster(memory) as cluster:
        cluster.kubectl("create", "namespace", "shop")
        cluster.kubectl("create", "secret", "generic", "db", "--namespace=shop", "--from-literal=password=hunter2")
        cluster.kubectl("create", "configmap", "web", "--namespace=shop", "--from-literal=a=yes")
        yield cluster


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    path = tmp_path_factory.mktemp("key") / "backup.key"
    return path, make_identity(path)


class Drills:
    """A store with backups of a cluster, and drills of them."""

    def __init__(self, origin: control_plane.Cluster, store: Path, memory: Path, key: tuple[Path, str]) -> None:
        self.origin, self.store, self.memory, self.key = origin, store, memory, key

    def take_backup(
        self,
        *,
        parts: dict[str, bytes] | None = None,
        change: Callable[[Manifest], Manifest] = lambda manifest: manifest,
    ) -> str:
        encrypt_with = Recipients((self.key[1],))
        with open_store(str(self.store)) as store:
            client, parts = self.origin.client, self.origin.parts | (parts or {})
            parts = {name: data for name, data in parts.items() if data}
            return take_backup(client, store, encrypt_with, files=parts, change=change).name

    def command(self, *more: str) -> list[str]:
        options = ["--store", str(self.store), "--identity", str(self.key[0]), "--scratch", str(self.memory)]
        return [sys.executable, "-m", "cpkit", "backup", "verify", "latest", "--drill", *options, *more]

    def run(self, *more: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.command(*more), capture_output=True, text=True, timeout=TIMEOUT, check=False)

    def sandboxes(self) -> list[Path]:
        """Return the directories of running and killed drills, without that of the cluster itself."""
        return [path for path in self.memory.glob("cpkit-drill-*") if path.name not in self.own_sandboxes]

    @property
    def own_sandboxes(self) -> set[str]:
        return {Path(f"/proc/{pid}/cwd").readlink().name for pid in children(os.getpid())}


def working_in(folder: Path) -> list[str]:
    """Return the processes that run in a directory."""
    matches = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "cwd").readlink() == folder:
                matches.append(process.name)
        except OSError:
            continue
    return matches


@pytest.fixture
def drills(origin: control_plane.Cluster, memory: Path, tmp_path: Path, key: tuple[Path, str]) -> Drills:
    return Drills(origin, tmp_path / "store", memory, key)


def test_a_drill_restores_the_clusters_data_and_records_the_result(drills: Drills) -> None:
    name = drills.take_backup()
    done = drills.run("-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    printed = json.loads(done.stdout)[0]
    with open_store(str(drills.store)) as store:
        proven = find_backup(store, name).proven
    assert proven
    result = proven.drill
    assert result
    assert printed["drill"]["hash"] == result.hash == drills.origin.client.hash_kv(result.revision).hash
    assert result.secrets == 1
    assert 0 < result.seconds < TIMEOUT
    assert not drills.sandboxes()
    described = subprocess.run(
        [sys.executable, "-m", "cpkit", "backup", "show", "latest", "--store", str(drills.store)],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert f"restored in {result.seconds:.1f} s" in described


def test_what_a_kms_has_encrypted_is_left_out_and_counted(drills: Drills) -> None:
    client, keys = drills.origin.client, drills.origin.parts["encryption.yaml"].decode()
    plugin = "- kms: {apiVersion: v2, name: vault, endpoint: 'unix:///run/kms.sock'}"
    configuration = re.sub(r"^( *)- secretbox:", rf"\1{plugin}\n\g<0>", keys, flags=re.MULTILINE)
    assert plugin in configuration
    client.etcd3.put("/registry/secrets/shop/token", b"k8s:enc:kms:v2:vault:\x0a\x00")
    try:
        drills.take_backup(parts={"encryption.yaml": configuration.encode()})
    finally:
        client.etcd3.delete("/registry/secrets/shop/token")
    done = drills.run("-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)[0]["drill"]
    assert (result["secrets"], result["unread"]) == (1, 1)
    assert "encrypted by the cluster's KMS" in done.stderr


def test_a_backup_of_schema_1_is_drilled_too(drills: Drills) -> None:
    client = drills.origin.client
    client.etcd3.put("/cpkit/lock", "of a node that took backups itself, and did not count this key")
    name = take_schema1_backup(client, drills.store, Recipients((drills.key[1],)), files=drills.origin.parts)
    client.etcd3.delete("/cpkit/lock")
    done = drills.run("-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    with open_store(str(drills.store)) as store:
        proven = find_backup(store, name).proven
    assert proven
    assert proven.drill
    assert proven.drill.hash == client.hash_kv(proven.drill.revision).hash


def test_a_compaction_between_snapshot_and_hash_does_not_matter(drills: Drills) -> None:
    client = drills.origin.client
    for number in range(3):
        client.etcd3.put("/elsewhere", f"before {number}")
    at = client.probe()
    client.etcd3.put("/elsewhere", "after")

    def compact_first(manifest: Manifest) -> Manifest:
        client.compact(at)
        hashed = client.hash_kv(manifest.revision)
        hashes = (replace(manifest.hashes[0], hash=hashed.hash, compacted=hashed.compact_revision),)
        return replace(manifest, hashes=hashes)

    drills.take_backup(change=compact_first)
    client.etcd3.delete("/elsewhere")
    done = drills.run()
    assert done.returncode == 0, done.stdout + done.stderr


def other_hash(manifest: Manifest) -> Manifest:
    return replace(manifest, hashes=(replace(manifest.hashes[0], hash=manifest.hashes[0].hash ^ 1),))


def other_count(manifest: Manifest) -> Manifest:
    assert manifest.resources is not None
    return replace(manifest, resources=manifest.resources | {"secrets": 7})


@pytest.mark.parametrize(
    ("parts", "change", "reason"),
    [
        ({}, other_hash, "on cp1 when the backup was taken"),
        ({}, other_count, "secrets 1 of 7"),
        ({"encryption.yaml": b""}, None, "lacks encryption.yaml"),
        ({"encryption.yaml": new_authorities(key_type="ecdsa-p256", ca_days=1).encryption.encode()}, None, "secrets"),
        ({"encryption.yaml": b"a: b\n"}, None, "kube-apiserver exited"),
        (
            {"pki/ca.key": new_authorities(key_type="ecdsa-p256", ca_days=1).cluster.key_pem.encode()},
            None,
            "does not match the certificate",
        ),
    ],
    ids=["hash", "count", "no-keys", "other-keys", "damaged-keys", "other-ca"],
)
def test_a_backup_that_differs_from_its_manifest_fails_with_the_reason(
    drills: Drills, parts: dict[str, bytes], change: Callable[[Manifest], Manifest] | None, reason: str
) -> None:
    name = drills.take_backup(parts=parts, change=change or (lambda manifest: manifest))
    done = drills.run()
    assert done.returncode == 3, done.stdout + done.stderr
    assert reason in done.stdout
    assert "Traceback" not in done.stderr
    with open_store(str(drills.store)) as store:
        assert find_backup(store, name).proven is None
    assert not drills.sandboxes()


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGINT])
def test_an_interrupted_drill_leaves_nothing_running(drills: Drills, how: signal.Signals) -> None:
    drills.take_backup()
    with subprocess.Popen(drills.command(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        deadline = time.monotonic() + TIMEOUT
        # etcd and the API server
        while not (running := [path for path in drills.sandboxes() if len(working_in(path)) == 2]):
            assert process.poll() is None, process.communicate()
            assert time.monotonic() < deadline
            time.sleep(0.02)
        folder = running[0]
        assert folder.stat().st_mode & 0o777 == 0o700
        process.send_signal(how)
        _, err = process.communicate(timeout=30)
    assert "Traceback" not in err
    while working_in(folder):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    if how == signal.SIGINT:
        assert process.returncode == 130, err
        assert not folder.exists()
        return
    assert folder.exists()
    other = drills.memory / "cpkit-drill-notes"
    other.mkdir()
    assert drills.run().returncode == 0
    assert not folder.exists()
    other.rmdir()  # it is the user's, whatever its name


CUSTOM = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {plural: widgets, singular: widget, kind: Widget}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
WIDGET = "{apiVersion: example.org/v1, kind: Widget, metadata: {name: w1, namespace: shop}, spec: {size: 3}}"


@contextmanager
def open_backup(drills: Drills, how: signal.Signals) -> Iterator[dict[str, str]]:
    """Run `cpkit backup open`, stop it by a signal, and yield an environment in which its first line was pasted."""
    command = [word for word in drills.command() if word != "--drill"]
    command[command.index("verify")] = "open"
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout
        printed = next((line for line in process.stdout if "export BACKUP=" in line), "")
        assert printed, process.communicate()
        path = Path(printed.strip().removeprefix("export BACKUP="))
        try:
            programs = f"{drills.origin.kubectl_path.parent}:{os.defpath}"
            yield {"BACKUP": str(path), "PATH": programs, "HOME": str(path.parent)}  # kubectl keeps a cache at home
        finally:
            process.send_signal(how)
            _, err = process.communicate(timeout=30)
    assert (process.returncode, "Traceback" in err) == (0, False), err
    assert not path.parent.exists()
    assert not drills.sandboxes()


def test_kubectl_compares_an_open_backup_with_the_cluster_and_restores_objects(drills: Drills) -> None:
    origin = drills.origin
    origin.kubectl("create", "-f", "-", stdin=CUSTOM)
    origin.kubectl("wait", "--for=condition=Established", "crd/widgets.example.org", "--timeout=30s")
    origin.kubectl("create", "-f", "-", stdin=WIDGET)
    drills.take_backup()
    origin.kubectl("delete", "secret/db", "--namespace=shop")
    origin.kubectl("patch", "widget/w1", "--namespace=shop", "--type=merge", '--patch={"spec":{"size":4}}')

    with open_backup(drills, signal.SIGINT) as environment:
        environment["KUBECONFIG"] = str(origin.kubeconfig)

        def sh(line: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(["sh", "-c", line], env=environment, capture_output=True, text=True, check=False)

        back = sh("kubectl --kubeconfig $BACKUP get secret db -n shop -o yaml | kubectl apply -f -")
        assert back.stdout == "secret/db created\n", back.stderr
        old = "kubectl --kubeconfig $BACKUP get widget w1 -n shop -o yaml | grep -v resourceVersion:"
        differs = sh(f"{old} | kubectl diff -f -")
        assert differs.returncode == 1, differs.stderr
        assert "-  size: 4\n+  size: 3\n" in differs.stdout
        undone = sh(f"{old} | kubectl apply -f -")
        assert undone.returncode == 0, undone.stderr
        assert sh(f"{old} | kubectl diff -f -").returncode == 0
    secret = json.loads(origin.kubectl("get", "secret/db", "--namespace=shop", "-o", "json"))
    assert secret["data"] == {"password": "aHVudGVyMg=="}


def test_closing_the_terminal_ends_an_open_backup(drills: Drills) -> None:
    drills.take_backup()
    with open_backup(drills, signal.SIGHUP) as environment:
        folder = Path(environment["BACKUP"]).parent
        assert len(working_in(folder)) == 2
    assert not working_in(folder)


def test_a_drill_that_cannot_succeed_starts_nothing(drills: Drills, tmp_path: Path) -> None:
    drills.take_backup()
    make_identity(tmp_path / "other.key")
    command = drills.command()
    for change, reason in (
        ({str(drills.key[0]): str(tmp_path / "other.key")}, "does not decrypt"),
        ({str(drills.memory): str(tmp_path)}, "is not in memory"),
        ({}, f"cpkit artifacts fetch --version {version_table().meant()} --etcd-version"),
    ):
        environment = os.environ | ({} if change else {"XDG_CACHE_HOME": str(tmp_path)})
        argv = [change.get(word, word) for word in command]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=False, env=environment)
        assert done.returncode == 3, done.stderr
        assert reason in done.stdout
        assert "start etcd" not in done.stderr
