"""Renew the certificates of a kubeadm cluster, upgrade it and restore it, through kills. The tests run in order."""

import json
from unittest.mock import patch

import pytest

from cpkit.errors import Exit
from cpkit.inventory.cluster import Node
from cpkit.inventory.load import load_inventory
from cpkit.layout.kubeadm import KUBEADM
from cpkit.operations.lab.kubeadm import offer_version
from cpkit.operations.lab.kubeadm_files import PAUSE
from cpkit.pki import kubeadm
from cpkit.pki.authorities import CLUSTER_CA
from cpkit.pki.leaves import NodeIdentity, Renewal
from cpkit.snapshot.restore import RestoreMarker
from cpkit.ssh import connect
from cpkit.versions import version_table
from tests.e2e.background import in_background, kill_at
from tests.e2e.certificates import credentials
from tests.e2e.cluster import HEALTH_POLL, wait_until
from tests.e2e.journal import results, turns
from tests.e2e.kubeadm import KUBECTL, adopt, kubeadm_cluster, offer_packages, problems, wait_until_healthy
from tests.e2e.lab import TIMEOUT, Lab, configure_backups, run_cpkit, set_variables
from tests.e2e.load import load, no_failed_requests
from tests.e2e.rotation import this_round

pytestmark = pytest.mark.long(minutes=23)

NODES = ("cp1", "cp2", "cp3")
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
def directory(tmp_path_factory):
    """The directory with the adopted inventory, the backups and their key."""
    return tmp_path_factory.mktemp("kubeadm")


@pytest.fixture(scope="module")
def lab(make_lab, directory):
    lab = make_lab(nodes=3, workers=1, balancers=1)
    issuers = [{"name": "service-account-issuer", "value": f"https://{name}.example"} for name in ("new", "old")]
    kubeadm_cluster(lab, apiServer={"extraArgs": issuers})
    lab.on("cp1", f"sed -i 's/^\\( *\\)- --leader-elect=true/&\\n\\1- --v=2/' {SCHEDULER}")  # a manual edit
    lab.on("cp1", DEPLOYMENT)
    version = load_inventory(lab.inventory).spec.kubernetes
    offer_packages(lab, "wk1", version)  # the control plane has plain binaries
    lab.on(
        "wk1",
        f"apt-get update && apt-get install --yes kubeadm={version}-1.1 kubelet={version}-1.1 kubectl={version}-1.1",
    )
    lab.on("wk1", "apt-mark hold kubeadm kubelet kubectl && systemctl restart kubelet")
    adopted = adopt(lab, directory)
    configure_backups(adopted, directory)
    set_variables(adopted, kubeadm_upgrade_args=["--ignore-preflight-errors=all"])  # a lab shares its host's kernel
    return adopted


@pytest.fixture
def kubeconfig(lab, tmp_path):
    lab.cpkit("kubeconfig", "--kubeconfig", str(tmp_path / "admin.conf"))
    return tmp_path / "admin.conf"


@pytest.fixture(scope="module")
def token(lab):
    return kubectl(lab, "create token kept --duration=5h")


def kubectl(lab, words):
    return lab.on("cp1", f"{KUBECTL} {words}")


def certificates(lab):
    """Return the certificates that kubeadm has issued, by node and name."""
    return {place: entry for place, entry in credentials(lab).items() if place[1] in KUBEADM.leaves}


def changing_turn(number):
    """A point in a run: its n-th turn has changed something, or else the worker's, which is the last."""

    def reached(events):
        changing = [turn.nodes for turn in turns(events) if results(turn.events)]
        return len(changing) >= number or ["wk1"] in changing

    return reached


def assert_workloads_survived(lab, token):
    """Check that a Secret, a token and a Deployment from before still work."""
    assert kubectl(lab, "get secret kept --output=jsonpath={.data.word}") == "a2VwdA=="
    server = (
        f"--kubeconfig=/dev/null --server=https://{lab.address('cp1')}:6443 --certificate-authority={CLUSTER_CA[0]}"
    )
    assert "system:serviceaccount:default:kept" in lab.on("cp1", f"kubectl {server} --token={token} auth whoami")
    wait_until(lambda: kubectl(lab, "get deployment kept --output=jsonpath={.status.readyReplicas}") == "3", 60)


def test_a_killed_renewal_resumes_and_keeps_subjects_and_sans(lab, kubeconfig, token):
    def processes():
        return [lab.on(node, "pidof etcd kube-apiserver") for node in NODES]

    before, running, words = certificates(lab), processes(), ("rotate-certs", "--all", "--yes")
    with no_failed_requests(kubeconfig):
        kill_at(lab, changing_turn(*this_round([2, 1, 3], 1)), *words)
        lab.cpkit(*words)
    after = certificates(lab)
    assert after.keys() == before.keys()
    for place, old in before.items():
        new = after[place]
        assert (new["subject"], new["sans"]) == (old["subject"], old["sans"])
        assert (new["serial"] == old["serial"]) == (place[1] == kubeadm.KUBELET), place
    assert processes() == running, "these reload their certificates without a restart"
    assert kubectl(lab, "get pods --selector=app=kept --output=jsonpath={..restartCount}") == "0 0 0"
    assert "--v=2" in lab.on("cp1", "pgrep --list-full kube-scheduler")
    assert {lab.on(node, LEFTOVERS) for node in NODES} == {""}
    assert lab.json("rotate-certs", "--yes")["renewed"] == 0
    assert_workloads_survived(lab, token)


def test_a_killed_upgrade_resumes(lab, kubeconfig, token):
    newest = [*version_table().minors.values()][-1].kubernetes
    offer_version(load_inventory(lab.inventory), newest)
    offer_packages(lab, "wk1", newest)
    words = ["upgrade", "rolling", "--to", str(newest), "--yes"]
    assert "--v=2" in lab.cpkit(*words, code=Exit.REFUSED).stderr
    words.append("--discard-changes")
    applying = "pgrep --full '^kubeadm upgrade apply' || true"
    with load(kubeconfig) as clients:
        with in_background(lab, *words) as run:
            run.wait_until(lambda: any(lab.on(node, applying) for node in NODES), poll=2)
            run.kill()  # kubeadm goes on
        passed = 0
        for number in this_round(range(1, 8), 2):  # three control-plane nodes, then four kubelets
            kill_at(lab, changing_turn(number - passed), *words)
            passed = number
        lab.cpkit(*words)
    assert sum(clients.written.values())
    assert clients.lost_writes() == {}
    assert lab.json("backup", "list")["backups"], "a backup is taken first"
    nodes = json.loads(kubectl(lab, "get nodes --output=json"))["items"]
    assert {node["status"]["nodeInfo"]["kubeletVersion"] for node in nodes} == {f"v{newest}"}
    assert not any(node["spec"].get("unschedulable") for node in nodes)
    for node in NODES:
        assert lab.on(node, f"{KUBECTL} --server=https://{lab.address(node)}:6443 version").count(str(newest)) == 2
        assert lab.on(node, "pgrep --list-full kube-apiserver").count("--service-account-issuer=") == 2
    packages = "dpkg-query --show --showformat='${db:Status-Want} ${Version} ' kubeadm kubelet kubectl"
    assert lab.on("wk1", packages).split() == ["hold", f"{newest}-1.1"] * 3
    assert load_inventory(lab.inventory).spec.kubernetes == newest
    assert_workloads_survived(lab, token)


def test_a_killed_restore_resumes(lab, token, directory):
    kubectl(lab, "create configmap before")
    lab.cpkit("backup", "etcd")
    kubectl(lab, "create configmap after")
    words = ("restore", "etcd", "--identity", str(directory / "backup.key"), "--confirm", lab.name, "--no-backup")
    for stage in this_round(["begun", "prepared", "quiet", "switched", "started", "serving"], 2):
        with in_background(lab, *words) as run:
            run.wait_until(lambda: RestoreMarker(stage=lab.restore_stage("cp1")).reached(stage))  # noqa: B023
            run.kill()
    resumed = run_cpkit(*words, "-i", str(lab.inventory), timeout=TIMEOUT)
    # After a kill in the last task, the nodes finish on their own, and a finished restore is not repeated.
    assert resumed.returncode == Exit.OK or (stage, resumed.returncode) == ("serving", Exit.REFUSED), resumed.stderr
    assert {lab.restore_stage(node) for node in NODES} == {"done"}
    assert kubectl(lab, "get configmaps --output=name").split() == ["configmap/before", "configmap/kube-root-ca.crt"]
    assert {lab.on(node, "ls /etc/kubernetes/held-by-cpkit") for node in NODES} == {""}
    assert_workloads_survived(lab, token)


def test_a_cluster_whose_certificates_have_all_expired_is_recovered(lab, token):
    expire(lab)
    wait_until(lambda: ("etcd.quorum", "") in problems(lab.inventory), 120, poll=HEALTH_POLL)
    assert all(entry["days_left"] <= 0 for (_, name), entry in certificates(lab).items() if name == "apiserver")
    lab.cpkit("rotate-certs", "--recover-expired", "--yes")
    assert all(entry["days_left"] > 300 for entry in certificates(lab).values())
    wait_until_healthy(lab.inventory, 120)
    assert_workloads_survived(lab, token)


def expire(lab: Lab) -> None:
    """Install expired certificates on every node, and kill the control plane as a power cut would.

    Only the API server of cp1 keeps running, without its etcd.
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
