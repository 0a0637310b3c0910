"""The operator against a real API server, in a cluster whose nodes do not answer."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from cpkit.inventory.load import load_inventory
from cpkit.operations.operator import KINDS, manifests, operator_inventory
from tests.contract import control_plane
from tests.contract.processes import free_port

TIMEOUT = 120.0
HOSTS = {"control_plane": ("cp1", "cp2", "cp3"), "load_balancer": ("lb1",), "worker": ("wk1",)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[control_plane.Cluster]:
    """An API server with the operator's objects, and an inventory of machines that are down."""
    folder = tmp_path_factory.mktemp("inventory")
    groups = {}
    for number, (group, names) in enumerate(HOSTS.items(), start=1):
        addresses = {name: f"127.0.{number}.{name[2]}" for name in names}
        groups[group] = {
            "hosts": {name: {"ansible_host": address, "ansible_port": 1} for name, address in addresses.items()}
        }
    (folder / "hosts.yml").write_text(json.dumps({"all": {"children": groups}}))
    (folder / "group_vars").mkdir()
    (folder / "group_vars" / "all.yml").write_text("cluster_name: prod\ncluster_endpoint: 127.0.9.9:1\n")
    texts = operator_inventory(load_inventory(folder), dict.fromkeys(sum(HOSTS.values(), ()), "ssh-ed25519 AAAA"))
    with (
        tempfile.TemporaryDirectory(prefix="cpkit-test-", dir="/dev/shm") as memory,
        control_plane.cluster(Path(memory)) as cluster,
    ):
        cluster.kubectl("apply", "--filename=-", stdin=manifests("cpkit"))
        cluster.kubectl("wait", "--for=condition=Established", *(f"crd/{kind}" for kind in KINDS))
        literals = [f"--from-literal={name}={text}" for name, text in {**texts, "id_ed25519": "none"}.items()]
        cluster.kubectl("create", "secret", "generic", "cpkit-inventory", "--namespace=cpkit", *literals)
        yield cluster


@pytest.mark.parametrize("password", ["a{{b", "a{%b", "x{#y#}z"])
def test_the_operator_gets_passwords_as_they_are(tmp_path: Path, password: str) -> None:
    logins = {"example.org": {"username": "nodes", "password": password}}
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "hosts.yml").write_text("all: {children: {control_plane: {hosts: {cp1: {ansible_host: 192.0.2.1}}}}}")
    variables = tmp_path / "group_vars" / "all.yml"
    variables.write_text(f"cluster_name: a\ncluster_endpoint: b\ncontainerd_registry_logins: !unsafe {logins}\n")
    variables.write_text(operator_inventory(load_inventory(tmp_path), {"cp1": ""})["all.yml"])
    assert load_inventory(tmp_path).spec.containerd_registry_logins == logins


def custom(kind: str, spec: dict[str, Any], name: str = "cluster") -> str:
    return json.dumps({"apiVersion": "cpkit.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec})


@pytest.mark.parametrize(
    ("kind", "spec", "name", "reason"),
    [
        ("ControlPlane", {}, "other", "a cluster has only one ControlPlane"),
        ("ControlPlane", {"kubernetesVersion": "latest"}, "cluster", "must be a full version"),
        ("ControlPlane", {"maintenanceWindows": [{"start": "0 2 * * *"}]}, "cluster", "hours: Required value"),
        ("BackupSchedule", {}, "nightly", "spec.schedule: Required value"),
        ("BackupSchedule", {"schedule": "daily"}, "nightly", "must be a five-field cron expression"),
        ("BackupSchedule", {"schedule": "0 2 * * *", "store": "/srv"}, "nightly", "a local directory would be lost"),
        ("Backup", {"store": "sftp://me:hunter2@127.0.0.1/srv"}, "now", "must not contain a password"),
        ("Backup", {"recipients": ["me"]}, "now", "must be a public key"),
        ("Backup", {"deletionPolicy": "Ask"}, "now", 'supported values: "Retain", "Delete"'),
    ],
)
def test_the_api_server_refuses_bad_input(
    cluster: control_plane.Cluster, kind: str, spec: dict[str, Any], name: str, reason: str
) -> None:
    words = ("create", "--namespace=cpkit", "--dry-run=server", "--filename=-")
    with pytest.raises(AssertionError, match=reason):
        cluster.kubectl(*words, stdin=custom(kind, spec, name))


def test_unknown_fields_are_dropped_and_defaults_filled_in(cluster: control_plane.Cluster) -> None:
    words = ("create", "--namespace=cpkit", "--dry-run=server", "--validate=false", "--filename=-", "--output=json")
    made = json.loads(cluster.kubectl(*words, stdin=custom("ControlPlane", {"later": 1})))
    assert made["spec"] == {"maintenanceWindows": [], "maxUnavailable": 1, "paused": False, "renewBeforeDays": 90}


def get(cluster: control_plane.Cluster, kind: str, name: str) -> dict[str, Any]:
    words = ("get", kind, name, "--namespace=cpkit", "--ignore-not-found", "--output=json")
    document: dict[str, Any] = json.loads(cluster.kubectl(*words) or "{}")
    return document


def event_reasons(cluster: control_plane.Cluster) -> set[str]:
    return {*cluster.kubectl("get", "events", "--namespace=cpkit", "--output=jsonpath={.items[*].reason}").split()}


def wait_for(condition: Callable[[], Any]) -> Any:
    """Return the first true answer."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, "it did not happen in time"
        time.sleep(0.2)
    return result


class Replica:
    """A replica, which is started again after it has lost its Lease, as a kubelet does: a busy machine may cost it."""

    def __init__(self, cluster: control_plane.Cluster, folder: Path) -> None:
        self.port = free_port()
        self.log = folder / f"{self.port}.log"
        words = [sys.executable, "-m", "cpkit", "operator", "run", "--kubeconfig", str(cluster.kubeconfig)]
        self._argv = [*words, "--port", str(self.port)]
        self._environment = os.environ | {"XDG_STATE_HOME": str(folder), "CPKIT_LOCK_OWNER": "the operator"}
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._argv, env=self._environment, stdout=log, stderr=log)

    def leads(self) -> bool:
        if self.process.poll() == 1:
            self.start()
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics", timeout=5) as answer:
                return bool(re.search(rb"^cpkit_operator_leader.* 1$", answer.read(), re.MULTILINE))
        except OSError:
            return False


@contextmanager
def replica(cluster: control_plane.Cluster, folder: Path) -> Iterator[Replica]:
    """Run a replica; it is ended with the test."""
    started = Replica(cluster, folder)
    try:
        yield started
    finally:
        started.process.kill()
        started.process.wait()
        sys.stdout.write(started.log.read_text())


def test_one_replica_acts_and_another_takes_over(cluster: control_plane.Cluster, tmp_path: Path) -> None:
    cluster.kubectl("create", "--namespace=cpkit", "--filename=-", stdin=custom("Backup", {}, "now"))
    with replica(cluster, tmp_path) as one, replica(cluster, tmp_path) as other:
        seen = wait_for(lambda: get(cluster, "controlplane", "cluster").get("status", {}).get("conditions"))
        assert {sample["type"]: sample["status"] for sample in seen}["Healthy"] == "Unknown"
        resource = get(cluster, "controlplane", "cluster")
        assert resource["spec"]["kubernetesVersion"] == resource["status"]["appliedVersion"]
        failed = wait_for(lambda: get(cluster, "backup", "now").get("status", {}).get("message"))
        assert "no backup location is configured" in failed
        newer = '--patch={"spec": {"kubernetesVersion": "1.37.2"}}'
        cluster.kubectl("patch", "controlplane", "cluster", "--namespace=cpkit", "--type=merge", newer)
        wait_for(lambda: {"BackupRetrying", "NodeUnknown"} <= event_reasons(cluster))
        cluster.kubectl("delete", "controlplane", "cluster", "--namespace=cpkit")
        wait_for(lambda: get(cluster, "controlplane", "cluster").get("status", {}).get("conditions"))
        first: Replica = wait_for(lambda: next((replica for replica in (one, other) if replica.leads()), None))
        second = other if first is one else one
        assert not second.leads()
        first.process.send_signal(signal.SIGTERM)
        assert first.process.wait(TIMEOUT) == 0
        wait_for(second.leads)
        second.process.kill()
        with replica(cluster, tmp_path) as third:
            wait_for(third.leads)


def test_a_schedule_creates_backups_and_one_that_was_never_taken_can_be_deleted(
    cluster: control_plane.Cluster, tmp_path: Path
) -> None:
    spec = {"schedule": "0 * * * *", "store": "sftp://127.0.0.1:1/srv", "deletionPolicy": "Delete"}
    cluster.kubectl("create", "--namespace=cpkit", "--filename=-", stdin=custom("BackupSchedule", spec, "often"))
    status = '--patch={"status": {"lastScheduleTime": "2026-01-01T00:00:00Z"}}'
    words = ("patch", "backupschedule", "often", "--namespace=cpkit", "--subresource=status", "--type=merge", status)
    cluster.kubectl(*words)
    with replica(cluster, tmp_path) as only:
        listed = wait_for(
            lambda: (
                only.leads()
                and [
                    backup
                    for backup in json.loads(cluster.kubectl("get", "backups", "--namespace=cpkit", "--output=json"))[
                        "items"
                    ]
                    if backup["metadata"]["name"].startswith("often-")
                    and backup.get("status", {}).get("phase") == "Retrying"
                ]
            )
        )
        assert listed[0]["metadata"]["ownerReferences"][0]["name"] == "often"
        assert listed[0]["metadata"]["finalizers"] == ["cpkit.dev/operator"]
        name = listed[0]["metadata"]["name"]
        cluster.kubectl("delete", "--namespace=cpkit", "backup", name, "--wait=false")
        wait_for(lambda: only.leads() and not get(cluster, "backup", name))
