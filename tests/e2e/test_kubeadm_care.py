"""A cluster of kubeadm's is cared for: its certificates, also after they have expired, and an upgrade."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import Node
from cpkit.operations.lab.kubeadm import adopt_options, offer_version
from cpkit.operations.lab.kubeadm_files import PAUSE
from cpkit.pki import kubeadm
from cpkit.pki.authorities import CLUSTER_CA
from cpkit.pki.leaves import NodeIdentity, Renewal
from cpkit.ssh import connect
from cpkit.versions import version_table
from cpkit.waiting import wait_for
from tests.e2e.kubeadm import KUBECTL, kubeadm_cluster, offer_packages, problems, succeed
from tests.e2e.lab import Lab, LabFactory, run_cpkit
from tests.e2e.load import load

pytestmark = pytest.mark.long(minutes=35)

SCHEDULER = "/etc/kubernetes/manifests/kube-scheduler.yaml"
LEFTOVERS = "ls -d /var/lib/cpkit/previous /run/cpkit/lock.json 2>/dev/null || true"
DEPLOYMENT = f"""\
kubectl="{KUBECTL}"
$kubectl create deployment kept --image={PAUSE} --replicas=3
$kubectl rollout status deployment kept --timeout=120s
$kubectl create secret generic kept --from-literal=word=kept
$kubectl create serviceaccount kept
"""


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    made = make_lab(nodes=3, workers=1, balancers=1)
    issuers = [{"name": "service-account-issuer", "value": f"https://{name}.example"} for name in ("new", "old")]
    kubeadm_cluster(made, apiServer={"extraArgs": issuers})
    made.on("cp1", f"sed -i 's/^\\( *\\)- --leader-elect=true/&\\n\\1- --v=2/' {SCHEDULER}")  # as people do
    made.on("cp1", DEPLOYMENT)
    now = load_inventory(made.inventory).spec.kubernetes
    offer_packages(made, "wk1", now)  # the control plane has its programs as files
    made.on("wk1", f"apt-get update && apt-get install --yes kubeadm={now}-1.1 kubelet={now}-1.1 kubectl={now}-1.1")
    made.on("wk1", "apt-mark hold kubeadm kubelet kubectl && systemctl restart kubelet")
    return made


@pytest.fixture(scope="module")
def inventory(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The inventory of the adopted cluster."""
    folder = tmp_path_factory.mktemp("inventories") / lab.name
    succeed("adopt", str(folder), *adopt_options(lab.name))
    return str(folder)


@pytest.fixture(scope="module")
def backup_key(inventory: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The key of the cluster's backups, whose store is in the inventory from then on."""
    folder = tmp_path_factory.mktemp("backups")
    recipient = re.findall(r"age1\w+", succeed("backup", "key", str(folder / "backup.key")))[0]
    with Path(inventory, "group_vars/all.yml").open("a") as file:
        file.write(f"\nbackup_store: {folder / 'store'}\nbackup_recipients: [{recipient}]\n")
        file.write("kubeadm_upgrade_args: [--ignore-preflight-errors=all]\n")  # a lab's kernel is that of its host
    return folder / "backup.key"


@pytest.fixture
def kubeconfig(inventory: str, tmp_path: Path) -> Path:
    path = tmp_path / "admin.conf"
    assert run_cpkit("kubeconfig", "-i", inventory, "--kubeconfig", str(path)).returncode == Exit.OK
    return path


@pytest.fixture(scope="module")
def token(lab: Lab) -> str:
    return kubectl(lab, "create token kept --duration=5h")


def kubectl(lab: Lab, words: str) -> str:
    return lab.on("cp1", f"{KUBECTL} {words}")


def certificates(inventory: str) -> dict[tuple[str, str], dict[str, Any]]:
    """Return what `cpkit certs` says of the certificates that kubeadm has issued, by node and name."""
    listed = json.loads(run_cpkit("certs", "-i", inventory, "-o", "json").stdout)["credentials"]
    return {(each["node"], each["name"]): each for each in listed if each["name"] in kubeadm.KUBEADM_LEAVES}


def killed_at_each_step(*words: str) -> list[str]:
    """Kill a command in each step that changes a machine, and run it again, until it ends; return where it died."""
    command, killed = [sys.executable, "-m", "cpkit", *words, "-o", "json"], []
    while True:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            assert process.stdout
            step, said = "", []
            for line in process.stdout:
                said.append(line)
                event = json.loads(line) if line.startswith("{") else {}
                step = event.get("step", step)
                place = f"{step}: {event.get('task')}" if words[0] == "restore" else step  # whose tasks are its stages
                if event.get("state") == "changed" and place not in killed:
                    killed.append(place)
                    process.kill()
                    break
        if process.returncode != -signal.SIGKILL:
            # Killed in its last task, a restore has finished all the same, and is not repeated.
            finished = bool(killed) and "remove the snapshot" in killed[-1] and "has finished" in "".join(said)
            assert process.returncode == Exit.OK or finished, f"after {killed}: {''.join(said[-8:])}"
            print("killed at", killed)  # noqa: T201 - a measurement
            return killed


def started(lab: Lab, *programs: str) -> dict[str, str]:
    """Return the processes of these programs on every control-plane node."""
    nodes = load_inventory(lab.inventory).control_plane
    return {node.name: lab.on(node.name, f"pidof {' '.join(programs)}") for node in nodes}


def restarts(lab: Lab) -> str:
    """Return how often the containers of the user's Pods were restarted."""
    return kubectl(lab, "get pods --selector=app=kept --output=jsonpath={..restartCount}")


def check_what_was_there(lab: Lab, token: str) -> None:
    """What users had before is there and works: a Secret, a token and a Deployment."""
    assert kubectl(lab, "get secret kept --output=jsonpath={.data.word}") == "a2VwdA=="
    alone = f"--kubeconfig=/dev/null --server=https://{lab.address('cp1')}:6443 --certificate-authority={CLUSTER_CA[0]}"
    assert "system:serviceaccount:default:kept" in lab.on("cp1", f"kubectl {alone} --token={token} auth whoami")
    assert kubectl(lab, "get deployment kept --output=jsonpath={.status.readyReplicas}") == "3"


def test_certificates_are_renewed_with_all_they_say_while_everything_runs(
    lab: Lab, inventory: str, kubeconfig: Path, token: str
) -> None:
    before, running = certificates(inventory), started(lab, "etcd", "kube-apiserver")
    with load(kubeconfig) as clients:
        succeed("rotate-certs", "-i", inventory, "--all", "--yes")
    assert (clients.failures, clients.lost_writes()) == ([], {})
    after = certificates(inventory)
    assert after.keys() == before.keys()
    for place, old in before.items():
        new = after[place]
        assert {name: new[name] for name in ("subject", "sans")} == {name: old[name] for name in ("subject", "sans")}
        assert (new["serial"] == old["serial"]) == (place[1] == kubeadm.KUBELET)
    assert started(lab, "etcd", "kube-apiserver") == running, "these read their certificates without a restart"
    assert restarts(lab) == "0 0 0"
    assert "--v=2" in lab.on("cp1", "pgrep --list-full kube-scheduler")
    assert {lab.on(node, LEFTOVERS) for node in running} == {""}
    assert "no certificates need renewal" in succeed("rotate-certs", "-i", inventory, "--yes")
    check_what_was_there(lab, token)


def test_a_killed_renewal_is_resumed(lab: Lab, inventory: str) -> None:
    before = certificates(inventory)
    assert len(killed_at_each_step("rotate-certs", "-i", inventory, "--all", "--yes")) >= 3
    after = certificates(inventory)
    assert all(
        after[place]["serial"] != each["serial"] for place, each in before.items() if place[1] != kubeadm.KUBELET
    )


def is_being_upgraded(lab: Lab) -> bool:
    return any(lab.on(node, "pgrep --full '^kubeadm upgrade apply' || true") for node in ("cp1", "cp2", "cp3"))


def test_kubeadm_upgrades_each_node_between_the_checks(
    lab: Lab, inventory: str, kubeconfig: Path, token: str, backup_key: Path
) -> None:
    assert backup_key.exists(), "a backup is taken first"
    newest = [*version_table().minors.values()][-1].kubernetes
    offer_version(load_inventory(inventory), newest)
    offer_packages(lab, "wk1", newest)
    words = ["upgrade", "rolling", "-i", inventory, "--to", str(newest), "--yes"]
    refused = run_cpkit(*words)
    assert refused.returncode == Exit.REFUSED
    assert "--v=2" in refused.stdout + refused.stderr
    words.append("--discard-changes")
    with load(kubeconfig) as clients:
        with subprocess.Popen([sys.executable, "-m", "cpkit", *words]) as process:  # kubeadm goes on without it
            assert wait_for(lambda: is_being_upgraded(lab), bool, timeout=300, pause=2)
            process.kill()
        assert len(killed_at_each_step(*words)) >= 6, "two more nodes of the control plane, and four kubelets"
    print(clients)  # noqa: T201 - a measurement
    assert clients.lost_writes() == {}
    nodes = json.loads(kubectl(lab, "get nodes --output=json"))["items"]
    assert {each["status"]["nodeInfo"]["kubeletVersion"] for each in nodes} == {f"v{newest}"}
    assert not any(each["spec"].get("unschedulable") for each in nodes)
    for node in load_inventory(lab.inventory).control_plane:
        assert lab.on(node.name, f"{KUBECTL} --server=https://{node.address}:6443 version").count(str(newest)) == 2
        assert lab.on(node.name, "pgrep --list-full kube-apiserver").count("--service-account-issuer=") == 2
    packages = "dpkg-query --show --showformat='${db:Status-Want} ${Version} ' kubeadm kubelet kubectl"
    assert lab.on("wk1", packages).split() == ["hold", f"{newest}-1.1"] * 3
    assert load_inventory(inventory).spec.kubernetes == newest
    check_what_was_there(lab, token)


def test_a_backup_is_restored_also_after_the_restore_was_killed(
    lab: Lab, inventory: str, token: str, backup_key: Path
) -> None:
    kubectl(lab, "create configmap before")
    succeed("backup", "etcd", "-i", inventory)
    kubectl(lab, "create configmap after")
    words = ("restore", "etcd", "-i", inventory, "--identity", str(backup_key), "--confirm", lab.name, "--no-backup")
    assert any("Stop etcd and replace the old data" in place for place in killed_at_each_step(*words))
    assert kubectl(lab, "get configmaps --output=name").split() == ["configmap/before", "configmap/kube-root-ca.crt"]
    assert {lab.on(node, "ls /etc/kubernetes/held-by-cpkit") for node in ("cp1", "cp2", "cp3")} == {""}
    check_what_was_there(lab, token)


def test_a_cluster_whose_certificates_have_all_expired_is_recovered(lab: Lab, inventory: str, token: str) -> None:
    expire(lab)
    assert wait_for(
        lambda: run_cpkit("health", "-i", inventory).returncode, lambda code: code == Exit.REFUSED, timeout=120
    )
    succeed("rotate-certs", "-i", inventory, "--recover-expired", "--yes")
    assert all(each["days_left"] > 300 for each in certificates(inventory).values())
    check_what_was_there(lab, token)


def test_what_the_last_member_has_is_saved_when_nothing_answers(lab: Lab, inventory: str, backup_key: Path) -> None:
    """The kubelet restarts etcd without a majority, and from then on it serves nobody."""
    kubectl(lab, "create configmap last")
    written = kubectl(lab, "get configmap last --output=jsonpath={.metadata.resourceVersion}")
    lab.power_off("cp2", "cp3")
    before = lab.on("cp1", "pidof etcd")
    lab.on("cp1", f"kill {before}")
    assert wait_for(lambda: lab.on("cp1", "pidof etcd || true"), lambda pid: pid not in {"", before}, timeout=300)
    saved = json.loads(succeed("backup", "etcd", "-i", inventory, "-o", "json").splitlines()[-1])["backup"]
    assert saved["revision"] >= int(written)
    assert "cp1" in saved["source"]["node"]
    assert lab.on("cp1", "pidof etcd"), "it still waits for the others"
    assert "read-etcd" not in lab.on("cp1", "ls /var/lib/cpkit")
    planned = run_cpkit("etcd", "recover", "-i", inventory, "--identity", str(backup_key), "--dry-run")
    assert "bring cp2 and cp3 back" in planned.stderr
    succeed("backup", "verify", "latest", "-i", inventory, "--identity", str(backup_key), "--drill")
    for node in ("cp2", "cp3"):
        lab.node_command("start", node)
    assert wait_for(lambda: problems(inventory), lambda found: not found, timeout=300) == {}


def expire(lab: Lab) -> None:
    """Install certificates that have expired on every node, and end everything as a power cut does.

    The API server of cp1 is left, without its etcd.
    """
    cluster = load_inventory(lab.inventory)
    authorities = read_pki(cluster.control_plane[0])
    for node in (*cluster.control_plane, *cluster.workers):
        held = read_pki(node)
        past = NodeIdentity(node.name, node.address, "", 0, "", "", (), "rsa-2048", leaf_days=0)
        with patch.object(kubeadm, "renews_itself", lambda *_: False):
            files = kubeadm.renewed_files(past, authorities, held, Renewal(everything=True))
        with connect(node) as connection:
            for file in files:
                assert not connection.run(["tee", file.path], stdin=file.content.encode(), sudo=True, timeout=10).rc
    for node in (*cluster.control_plane, *cluster.workers):
        pids = f"$(pidof etcd kube-controller-manager kube-scheduler {'' if node.name == 'cp1' else 'kube-apiserver'})"
        lab.on(node.name, f"systemctl stop kubelet; kill -9 {pids}; systemctl start --no-block kubelet")


def read_pki(node: Node) -> dict[str, str]:
    with connect(node) as connection:
        read = {path: connection.run(["cat", path], sudo=True, timeout=10) for path in kubeadm.kubeadm_paths()}
    return {path: done.stdout.decode() for path, done in read.items() if not done.rc}
