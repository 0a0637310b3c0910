"""Rotate the encryption key under load although every step is killed once, and roll back a failing node."""

import json
import os
import signal
import subprocess
import sys
from base64 import b64decode, b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CBC
from cryptography.hazmat.primitives.padding import PKCS7
from nacl.secret import SecretBox

from cpkit.backup.store import open_store, read_catalogue
from cpkit.inventory.load import load_inventory
from cpkit.kube import tls_context
from cpkit.paths import ansible_root
from cpkit.pki.authorities import ENCRYPTION
from cpkit.pki.encryption_config import Key, parse_encryption, with_keys
from cpkit.processes import secrets_descriptor
from cpkit.snapshot.etcd import open_member
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.load import load
from tests.e2e.many_secrets import NAMESPACE, changed_secrets, count_by_key, create

pytestmark = pytest.mark.long(minutes=13)

COUNT = 5000
FIRST_SECRET = f"/registry/secrets/{NAMESPACE}/s00000".encode()
AESCBC_SECRET = f"/registry/secrets/{NAMESPACE}/s00042".encode()
LEFTOVERS = "ls -d /var/lib/cpkit/previous-encryption /run/cpkit/lock.json 2>/dev/null || true"
INSTALL = "Install the encryption configuration"
WAIT = "Wait until the node is healthy"
AESCBC = """\
      - aescbc:
          keys:
            - name: old
              secret: {}
"""
Event = dict[str, Any]


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """A cluster with many Secrets, whose inventory has a backup store."""
    cluster = bootstrap(make_lab(nodes=3, balancers=1), tmp_path_factory.mktemp("kubeconfig"))
    folder = tmp_path_factory.mktemp("backups")
    recipient = run_cpkit("backup", "key", str(folder / "backup.key")).stdout.strip()
    with (cluster.lab.inventory / "group_vars" / "all.yml").open("a") as file:
        file.write(f"backup_store: {folder}/store\nbackup_recipients: [{recipient}]\n")
    create(cluster, tls_context(cluster.kubeconfig.read_text()), COUNT)
    encrypt_with_aescbc(cluster)
    return cluster


def configurations(cluster: Cluster) -> dict[str, str]:
    return cluster.on_each(f"cat {ENCRYPTION}")


def keys(cluster: Cluster) -> set[tuple[str, ...]]:
    """Return the names of the nodes' encryption keys, in order."""
    return {parse_encryption(text).names for text in configurations(cluster).values()}


def encrypt_with_aescbc(cluster: Cluster) -> None:
    """Encrypt one Secret with aescbc, an older provider that stays in the configuration for reading."""
    secret = os.urandom(32)
    text = AESCBC.format(b64encode(secret).decode()).replace("\n", "\\n")
    cluster.on_each(f"sed -i 's#^      - identity#{text}&#' {ENCRYPTION}")
    wait_until(lambda: run_cpkit("encryption", "status", "-i", cluster.lab.name).stdout.count("; in use") == 3, 150)
    key = parse_encryption(configurations(cluster)["cp1"]).keys[0]
    with open_member(load_inventory(cluster.lab.inventory).control_plane[0], timeout=30) as client:
        (row,) = client.rows(AESCBC_SECRET, AESCBC_SECRET + b"\0", revision=0, limit=1)
        content = SecretBox(b64decode(key.secret)).decrypt(row.value.split(b":", 5)[5])
        vector, padder = os.urandom(16), PKCS7(128).padder()
        encryptor = Cipher(AES(secret), CBC(vector)).encryptor()
        encrypted = encryptor.update(padder.update(content) + padder.finalize()) + encryptor.finalize()
        client.etcd3.put(AESCBC_SECRET, b"k8s:enc:aescbc:v1:old:" + vector + encrypted)
    assert changed_secrets(cluster) == [], "the API servers can read it"


def test_a_node_that_is_unhealthy_with_its_new_file_is_rolled_back(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    before = configurations(cluster)
    new = with_keys(before["cp1"], [*parse_encryption(before["cp1"]).keys, Key("key9", "bmV3")])
    root, spec = ansible_root() / "playbooks", load_inventory(cluster.lab.inventory)
    cluster.lab.on("cp1", "systemctl kill -s STOP kube-scheduler")
    try:
        with secrets_descriptor({ENCRYPTION: new}) as descriptor:
            variables = {"encryption_keys_descriptor": descriptor, "rollout_wait": 3, "gate_asked": True}
            done = subprocess.run(
                ["ansible-playbook", "-i", str(spec.inventory), str(root / "rotate_encryption_key.yml"),
                 "--extra-vars", json.dumps(variables)],
                env=os.environ | {"ANSIBLE_CONFIG": str(root / "ansible.cfg"),
                                  "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
                pass_fds=(descriptor,), capture_output=True, text=True, timeout=TIMEOUT, check=False,
            )  # fmt: skip
    finally:
        cluster.lab.on("cp1", "systemctl kill -s CONT kube-scheduler")
    assert done.returncode != 0
    assert "and the node was rolled back" in done.stdout, done.stdout
    assert done.stdout.count("kube-scheduler") > 0, "the output names the unhealthy component"
    assert configurations(cluster) == before, "cp1 has its file back, and cp2 and cp3 were not touched"
    assert run_cpkit("unlock", "-i", cluster.lab.name, "--yes").returncode == 0
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}
    cluster.wait_until_healthy()


# A run is killed at the start of a step, or at a task on its n-th node.


def step_started(step: str) -> Callable[[Event, int], bool]:
    return lambda event, _: event["event"] == "step" and event["state"] == "started" and step in event["step"]


def on_node(name: str, number: int) -> Callable[[Event, int], bool]:
    """Match a task on the n-th node of a run."""
    return lambda event, nodes_started: event["event"] == "task" and event["name"] == name and nodes_started == number


def wait_for_first_rewritten(cluster: Cluster) -> None:
    """Wait until the first Secret is encrypted with the new key; the others follow in order."""
    with open_member(load_inventory(cluster.lab.inventory).control_plane[0], timeout=30) as client:

        def rewritten() -> bool:
            rows = client.rows(FIRST_SECRET, FIRST_SECRET + b"\0", revision=0, limit=1)
            return any(row.value.startswith(b"k8s:enc:secretbox:v1:key2:") for row in rows)

        wait_until(rewritten, 60)


KILLS = {
    "add, on the second node": on_node(INSTALL, 2),
    "add, while waiting for the API servers": step_started("Add the new key: wait"),
    "promote, on the second node": on_node(INSTALL, 2),
    "promote, while waiting for the API servers": step_started("Encrypt with the new key: wait"),
    "rewriting": step_started("Rewrite every encrypted object"),
    "verifying": step_started("Verify the raw values"),
    "the backup": step_started("Stream the snapshot"),
    "drop, when the first node has its file": on_node(WAIT, 1),
    "drop, while waiting for the API servers": step_started("Drop the old key: wait"),
}


def rotate_and_kill(
    cluster: Cluster, matches: Callable[[Event, int], bool], midway: Callable[[Cluster], None] | None
) -> None:
    """Run a rotation, and kill it at an event, or when `midway` returns after that event."""
    command = [sys.executable, "-m", "cpkit", "encryption", "rotate", "-i", cluster.lab.name, "--yes", "-o", "json"]
    nodes_started, reached, lines = 0, False, []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout
        for line in process.stdout:
            event = json.loads(line)
            lines.append(line)
            nodes_started += event["event"] == "step" and event["state"] == "started" and " on cp" in event["step"]
            if matches(event, nodes_started):
                reached = True
                if midway:
                    midway(cluster)
                process.send_signal(signal.SIGKILL)
                break
        _, errors = process.communicate()
    assert reached, f"the run ended before: {errors}\n{''.join(lines[-5:])}"
    assert process.returncode == -signal.SIGKILL


def test_the_key_is_rotated_under_load_although_every_step_is_killed_once(cluster: Cluster) -> None:
    started, old_key = cluster.unit_starts(), parse_encryption(configurations(cluster)["cp1"]).keys[0]
    assert count_by_key(cluster) == {old_key.name: COUNT - 1, "": 1}
    with load(cluster.kubeconfig) as clients:
        for name, matches in KILLS.items():
            rotate_and_kill(cluster, matches, wait_for_first_rewritten if name == "rewriting" else None)
            now = count_by_key(cluster)
            print(f"killed: {name}; under {now}")  # noqa: T201 - shown when the test fails
            assert sum(now.values()) == COUNT
            assert name != "rewriting" or {"key1", "key2"} <= now.keys(), "the run was killed while rewriting"
        done = run_cpkit("encryption", "rotate", "-i", cluster.lab.name, "--yes", timeout=TIMEOUT)
    print(f"{clients}\n{done.stdout}")  # noqa: T201 - a measurement
    assert done.returncode == 0, done.stderr
    assert "resuming the rotation of the encryption key" in done.stderr
    assert clients.errors == []
    assert clients.watches_closed == 0
    assert cluster.unit_starts() == started
    assert count_by_key(cluster) == {"key2": COUNT}
    assert keys(cluster) == {("key2",)}
    assert all(old_key.secret not in text for text in configurations(cluster).values())
    assert changed_secrets(cluster) == []
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}
    status = run_cpkit("encryption", "status", "-i", cluster.lab.name)
    assert (status.returncode, status.stdout.count("; in use")) == (0, 3), status.stdout
    with open_store(load_inventory(cluster.lab.inventory).spec.backup_store) as store:
        found = read_catalogue(store)
    assert found.backups, "the old key was dropped after a new backup"
    cluster.wait_until_healthy()
