"""Take one cluster from empty machines through everything a user does with it; each test continues from the last."""

import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.workloads import policy_holds, start_workloads, undisturbed

NEWEST = [*version_table().minors.values()][-1].kubernetes


@dataclass(frozen=True)
class Journey:
    """A cluster, and the key that decrypts its backups."""

    cluster: Cluster
    key: Path

    def cpkit(self, *words: str, code: int = Exit.OK) -> str:
        """Run a command for the cluster, and return its output."""
        group = 2 if words[0] in {"backup", "node", "restore", "upgrade"} else 1
        done = run_cpkit(*words[:group], "-i", self.cluster.lab.name, *words[group:], timeout=TIMEOUT)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    def read(self, *words: str) -> Any:
        return json.loads(self.cpkit(*words, "-o", "json"))

    def serials(self) -> set[str]:
        """Return the serials of all leaf certificates."""
        credentials = self.read("certs")["credentials"]
        return {
            credential["serial"]
            for credential in credentials
            if credential["kind"] in {"leaf", "kubeconfig"} and credential["serial"]
        }

    def uid(self, kind: str, name: str) -> str:
        return self.cluster.kubectl("get", kind, name, "-o", "jsonpath={.metadata.uid}")


@pytest.fixture(scope="module")
def traits() -> str:
    """The value of `cpkit lab up --like`: fresh hosts that receive their binaries over SSH, as real ones do."""
    return "no-cache,small-home"


@pytest.fixture(scope="module")
def journey(traits: str, make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Journey:
    folder = tmp_path_factory.mktemp("journey")
    lab = make_lab(nodes=3, balancers=2, workers=2, spare=1, like=traits)
    key = folder / "backup.key"
    recipient = run_cpkit("backup", "key", str(key)).stdout.strip()
    with (lab.inventory / "group_vars" / "all.yml").open("a") as file:
        file.write(f"backup_store: {folder}/store\nbackup_recipients: [{recipient}]\n")
    return Journey(bootstrap(lab, folder), key)


def test_bootstrap_installs_a_healthy_cluster_and_a_second_run_changes_nothing(journey: Journey) -> None:
    assert journey.cluster.wait_until_healthy().voters == (3, 3)
    before = journey.cluster.unit_starts()
    journey.cpkit("bootstrap", "--yes")
    assert journey.cluster.lab.report("bootstrap")["changed"] == 0
    assert journey.cluster.unit_starts() == before
    journey.cpkit("plan")


def test_a_worker_has_only_the_binaries_that_it_runs(journey: Journey) -> None:
    assert not journey.cluster.lab.on("wk1", "ls -A /var/cache/cpkit/artifacts"), "they were sent over SSH"
    installed = journey.cluster.lab.on("wk1", "find /opt/cpkit -mindepth 1 -maxdepth 1 -type d -printf '%f\\n'")
    assert set(installed.split()) == {
        "cni",
        "containerd",
        "flannel",
        "kube-proxy",
        "kubectl",
        "kubelet",
        "pause",
        "runc",
    }


def test_pods_answer_through_their_service_and_nodes_are_measured(journey: Journey) -> None:
    start_workloads(journey.cluster)
    assert {pod.split()[1] for pod in journey.cluster.pods().values()} == {"wk1", "wk2"}
    wait_until(lambda: journey.cluster.try_kubectl("top", "nodes", "--no-headers")[1].count("%") == 10, 120)


def test_a_backup_is_proven_by_a_drill(journey: Journey) -> None:
    journey.cluster.kubectl("create", "namespace", "journey")
    journey.cluster.kubectl("create", "configmap", "journey", "--from-literal", "number=1")
    journey.cpkit("backup", "etcd")
    (created,) = journey.read("backup", "list")["backups"]
    journey.cpkit("backup", "verify", "latest", "--drill", "--identity", str(journey.key))
    (proven,) = journey.read("backup", "list")["backups"]
    assert proven["name"] == created["name"]
    assert proven != created, "the drill is recorded"


def test_certificates_are_renewed_under_load(journey: Journey) -> None:
    before = journey.serials()
    with undisturbed(journey.cluster):
        journey.cpkit("rotate-certs", "--all", "--yes")
    assert before
    assert not before & journey.serials()


def test_an_upgrade_under_load_loses_nothing_and_opens_no_policy(journey: Journey) -> None:
    with policy_holds(journey.cluster), undisturbed(journey.cluster, drains=True):
        journey.cpkit("upgrade", "rolling", "--to", str(NEWEST), "--yes")
    kubelets = journey.cluster.kubectl("get", "nodes", "-o", "jsonpath={.items[*].status.nodeInfo.kubeletVersion}")
    assert kubelets.split() == [f"v{NEWEST}"] * 5
    assert load_inventory(journey.cluster.lab.inventory).spec.kubernetes == NEWEST
    assert ("api.version", "cp1") not in journey.cluster.wait_until_healthy().problems("warn", "fail", "unknown")


def test_a_restore_recovers_deleted_objects(journey: Journey) -> None:
    uid, pods = journey.uid("namespace", "journey"), journey.cluster.pods()
    journey.cpkit("backup", "etcd")
    journey.cluster.kubectl("delete", "namespace", "journey")
    journey.cluster.kubectl("create", "namespace", "since")
    name = journey.cluster.lab.name
    journey.cpkit("restore", "etcd", "latest", "--identity", str(journey.key), "--confirm", name)
    assert journey.uid("namespace", "journey") == uid
    assert journey.cluster.try_kubectl("get", "namespace", "since")[0] != 0
    journey.cluster.wait_until_healthy()
    assert journey.cluster.pods() == pods, "no Pod of the backup was restarted"


def test_a_lost_machine_is_replaced_under_load(journey: Journey) -> None:
    lab = journey.cluster.lab
    mistyped = run_cpkit("node", "remove", "cp33", "-i", lab.name)
    assert mistyped.returncode == Exit.USAGE
    assert re.search(r"\bcp3\b", mistyped.stderr), "the error suggests the right name"
    lab.power_off("cp3")
    # Requests can still be sent to cp3 until the load balancers notice that it is down.
    journey.cluster.wait_for_health(lambda health: ("lb.backends", "cp3") in health.problems("fail"))
    with undisturbed(journey.cluster, besides="cp3", lost="cp3"):
        journey.cpkit("node", "replace", "cp3", "--address", lab.address("sp1"), "--yes")
    assert journey.cluster.wait_until_healthy().voters == (3, 3)


def test_an_open_backup_is_served_until_ctrl_c(journey: Journey) -> None:
    words = ["backup", "open", "latest", "-i", journey.cluster.lab.name, "--identity", str(journey.key)]
    with subprocess.Popen(
        [sys.executable, "-m", "cpkit", *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        process_group=0,
    ) as process:
        try:
            assert process.stdout
            path = Path(next(line for line in process.stdout if "export " in line).strip().partition("=")[2])
            wait_until(lambda: journey.cluster.try_kubectl("get", "ns", "journey", kubeconfig=path)[0] == 0, 30)
        finally:
            os.killpg(process.pid, 2)
            process.wait(60)
    assert not path.exists()
