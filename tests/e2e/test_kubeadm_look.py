"""A cluster of kubeadm's is looked after: its health, certificates and gates, and backups with encrypted Secrets."""

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.waiting import wait_for
from tests.e2e.kubeadm import KUBECTL, problems
from tests.e2e.lab import TIMEOUT, Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=9)

MANIFESTS = "/etc/kubernetes/manifests"
KEYS = """\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers:
      - aescbc: {keys: [{name: old1, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}
      - identity: {}
"""


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    made = make_lab(nodes=3, workers=1, balancers=0)
    done = run_cpkit("lab", "kubeadm", made.name, timeout=TIMEOUT)
    assert done.returncode == Exit.OK, done.stderr
    return made


@pytest.fixture(scope="module")
def inventory(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The lab's inventory, as that of an adopted cluster."""
    folder = tmp_path_factory.mktemp("inventory")
    shutil.copytree(lab.inventory, folder, dirs_exist_ok=True)
    with (folder / "group_vars/all.yml").open("a") as file:
        file.write("\ncluster_layout: kubeadm\n")
    return folder


def kubectl(lab: Lab, words: str) -> str:
    return lab.on("cp1", f"{KUBECTL} {words}")


def restart_api_servers(lab: Lab, inventory: Path, change: str) -> None:
    """Change the manifest of each API server, and wait until others serve."""
    for node in load_inventory(inventory).control_plane:
        running = lab.on(node.name, "pidof kube-apiserver")
        lab.on(node.name, f"{change}; timeout 180 tail --pid={running} -f /dev/null")
    assert wait_for(lambda: problems(inventory), lambda found: not found, timeout=180) == {}


def test_nothing_is_wrong_with_a_new_cluster(inventory: Path) -> None:
    assert problems(inventory) == {}


def test_no_second_cluster_is_made_of_the_same_machines(lab: Lab) -> None:
    done = run_cpkit("lab", "kubeadm", lab.name)
    assert done.returncode == Exit.REFUSED
    assert "cp1: it is part of a cluster already" in done.stderr


def test_a_stopped_static_pod_is_found_and_closes_the_gate(lab: Lab, inventory: Path) -> None:
    lab.on("cp1", f"mv {MANIFESTS}/kube-scheduler.yaml /root")
    try:
        found = wait_for(lambda: problems(inventory), lambda found: ("node.units", "cp1") in found, timeout=60)
        assert "kube-scheduler" in found["node.units", "cp1"]
        assert MANIFESTS in found["node.units", "cp1"]
        assert run_cpkit("gate", "after", "cp1", "-i", str(inventory)).returncode == Exit.REFUSED
    finally:
        lab.on("cp1", f"mv /root/kube-scheduler.yaml {MANIFESTS}")
    assert wait_for(lambda: problems(inventory), lambda found: not found, timeout=120) == {}


def test_a_stopped_kubelet_is_found(lab: Lab, inventory: Path) -> None:
    lab.on("wk1", "systemctl stop kubelet")
    try:
        assert "journalctl -u kubelet" in problems(inventory)["kubelet.units", "wk1"]
    finally:
        lab.on("wk1", "systemctl start kubelet")
    assert wait_for(lambda: problems(inventory), lambda found: not found, timeout=60) == {}


def test_all_certificates_are_listed_and_a_renewal_without_a_restart_is_noticed(lab: Lab, inventory: Path) -> None:
    done = run_cpkit("certs", "-i", str(inventory), "-o", "json")
    assert done.returncode == Exit.OK, done.stdout
    listed = {each["name"] for each in json.loads(done.stdout)["credentials"] if each["node"] == "cp1"}
    shown = lab.on("cp1", "kubeadm certs check-expiration --output json 2>/dev/null")
    names = {each["name"] for each in json.loads(shown)["certificates"] if not each["missing"]}
    assert len(names) > 9
    assert {re.sub("^etcd-", "etcd/", name) for name in names} <= listed
    lab.on("cp1", "cp -p /etc/kubernetes/scheduler.conf /root; kubeadm certs renew scheduler.conf")
    try:
        said = run_cpkit("certs", "-i", str(inventory)).stdout
        assert "kube-scheduler uses its certificate of before the renewal" in " ".join(said.split())
    finally:
        lab.on("cp1", "mv /root/scheduler.conf /etc/kubernetes")


@contextmanager
def encrypted(lab: Lab, inventory: Path) -> Iterator[None]:
    """Have API servers encrypt Secrets, with keys that they see elsewhere than the machines have them."""
    manifest, keys = f"{MANIFESTS}/kube-apiserver.yaml", "/etc/kubernetes/keys"
    edits = {
        "^    - --secure-port": "    - --encryption-provider-config=/keys/secrets.yaml",
        "^    volumeMounts:": "    - {name: keys, mountPath: /keys}",
        "^  volumes:": f"  - {{name: keys, hostPath: {{path: {keys}}}}}",
    }
    script = "\n".join(f"/{line}/a\\\n{text}" for line, text in edits.items())
    for node in load_inventory(inventory).control_plane:
        lab.on(node.name, f"mkdir {keys}; cat >{keys}/secrets.yaml <<'END'\n{KEYS}END\ncp -p {manifest} /root")
        lab.on(node.name, f"cat >/root/edits <<'END'\n{script}\nEND")
    edit = f"sed -f /root/edits /root/kube-apiserver.yaml >/root/new; mv /root/new {manifest}"
    restart_api_servers(lab, inventory, edit)
    try:
        yield
    finally:
        restart_api_servers(lab, inventory, f"mv /root/kube-apiserver.yaml {manifest}; rm -r /root/edits {keys}")


def test_a_backup_has_the_encryption_keys_and_is_restored(lab: Lab, inventory: Path, tmp_path: Path) -> None:
    identity, store = str(tmp_path / "backup.key"), str(tmp_path / "store")
    recipient = re.findall(r"age1\w+", run_cpkit("backup", "key", identity).stdout)[0]
    with encrypted(lab, inventory):
        kubectl(lab, "create secret generic kept --from-literal=a=b")
        try:
            asked = ("--store", store, "--recipient", recipient)
            done = run_cpkit("backup", "etcd", "-i", str(inventory), *asked)
            assert done.returncode == Exit.OK, done.stderr
        finally:
            kubectl(lab, "delete secret kept")
    done = run_cpkit("backup", "verify", "latest", "--store", store, "--identity", identity, "--drill", "-o", "json")
    assert done.returncode == Exit.OK, done.stderr + done.stdout
    assert json.loads(done.stdout)[0]["drill"]["secrets"] >= 1


def test_etcd_is_defragmented_without_anything_on_the_machines(lab: Lab, inventory: Path) -> None:
    done = run_cpkit("etcd", "defrag", "--force", "--yes", "-i", str(inventory))
    assert done.returncode == Exit.OK, done.stderr
    assert lab.on("cp1", "ls -d /run/cpkit /etc/cpkit /var/lib/cpkit 2>/dev/null || true") == ""
