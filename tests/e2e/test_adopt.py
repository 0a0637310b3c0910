"""Adopt a kubeadm cluster, check its health and back it up without changing its machines. The tests run in order."""

import json
import re

import pytest

from cpkit.errors import Exit
from cpkit.inventory.cluster import Endpoint
from cpkit.inventory.load import load_inventory
from cpkit.inventory.validators import API_PORT
from cpkit.operations.lab.kubeadm import adopt_options
from tests.e2e.certificates import credentials
from tests.e2e.cluster import HEALTH_POLL, wait_until
from tests.e2e.kubeadm import KUBECTL, STATE, adopt, drilled_backup, kubeadm_cluster, problems, wait_until_healthy
from tests.e2e.lab import configure_backups, cpkit, cpkit_json
from tests.e2e.rotation import this_round

pytestmark = pytest.mark.long(minutes=13)

NODES = ("cp1", "cp2", "cp3")
MANIFESTS = "/etc/kubernetes/manifests"
SCHEDULER = f"{MANIFESTS}/kube-scheduler.yaml"
DESTRUCTIVE_COMMAND = re.compile(r"\b(kill|mv|rm|systemctl|reset|delete|del)\b")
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
def port():
    return this_round([API_PORT, 7443], 1)[0]


@pytest.fixture(scope="module")
def machines(make_lab, port):
    """The lab with its own inventory, which describes a cpkit-managed cluster."""
    lab = make_lab(nodes=3, workers=1, balancers=0)
    if port == API_PORT:
        cpkit("lab", "kubeadm", lab.name)
    else:
        kubeadm_cluster(lab, port=port)
    return lab


@pytest.fixture(scope="module")
def lab(machines, tmp_path_factory):
    return adopt(machines, tmp_path_factory.mktemp("inventories"))


def state(lab):
    return {node: lab.on(node, STATE) for node in (*NODES, "wk1")}


def test_no_second_cluster_is_created_on_the_same_machines(machines):
    before = state(machines)
    findings = machines.json("preflight", code=Exit.REFUSED)["findings"]
    in_use = {
        finding["node"]: finding
        for finding in findings
        if (finding["check"], finding["level"]) == ("machine.free", "fail")
    }
    assert in_use.keys() >= set(NODES)
    assert "kubeadm v" in in_use["cp1"]["text"]
    for words in (("preflight",), ("bootstrap", "--dry-run"), ("bootstrap", "--yes")):
        done = machines.cpkit(*words, code=Exit.REFUSED)
        assert not DESTRUCTIVE_COMMAND.search(done.stdout + done.stderr), done.stdout + done.stderr
    cpkit("lab", "kubeadm", machines.name, code=Exit.REFUSED)
    assert state(machines) == before


def test_adopting_and_backing_up_change_nothing(machines, port, tmp_path):
    actual, prod, before = load_inventory(machines.inventory), tmp_path / "prod", state(machines)
    result = cpkit_json("adopt", str(prod), *adopt_options(machines.name))
    assert result["control_plane"] == {node.name: node.address for node in actual.control_plane}
    assert result["workers"] == {node.name: node.address for node in actual.workers}
    assert result["undone_by_upgrade"] == []

    adopted = load_inventory(prod)
    assert (adopted.spec.cluster_layout, adopted.endpoint) == ("kubeadm", Endpoint(actual.endpoint.host, port))
    assert (adopted.spec.kubernetes, adopted.spec.etcd) == (actual.spec.kubernetes, actual.spec.etcd)
    assert drilled_backup(prod, tmp_path)["keys"] > 100
    assert problems(prod) == {}
    assert state(machines) == before


def test_a_dry_run_shows_what_the_next_upgrade_would_undo(machines, tmp_path):
    def scheduler():
        return machines.on("cp1", "pgrep --list-full kube-scheduler || true")

    add_flag = f"sed -i 's/^\\( *\\)- --leader-elect=true/&\\n\\1- --v=2/' {SCHEDULER}"
    machines.on("cp1", f"cp -p {SCHEDULER} /root/kept.yaml; {add_flag}")
    try:
        wait_until(lambda: "--v=2" in scheduler(), 120)
        result = cpkit_json("adopt", str(tmp_path / "prod"), *adopt_options(machines.name), "--dry-run")
    finally:
        machines.on("cp1", f"mv /root/kept.yaml {SCHEDULER}")
    assert result["undone_by_upgrade"] == [{"manifest": SCHEDULER, "nodes": ["cp1"], "lines": ["-    - --v=2"]}]
    assert result["inventory"] is None
    assert not [*tmp_path.iterdir()]
    wait_until(lambda: "kube-scheduler" in (flags := scheduler()) and "--v=2" not in flags, 120)


def test_a_stopped_static_pod_is_reported_and_closes_the_gate(lab):
    lab.on("cp1", f"mv {SCHEDULER} /root")
    try:
        wait_until(lambda: ("node.units", "cp1") in problems(lab.inventory), 60, poll=HEALTH_POLL)
        report = problems(lab.inventory)["node.units", "cp1"]
        assert "kube-scheduler" in report
        assert MANIFESTS in report
        lab.cpkit("gate", "after", "cp1", code=Exit.REFUSED)
    finally:
        lab.on("cp1", f"mv /root/kube-scheduler.yaml {MANIFESTS}")
    wait_until_healthy(lab.inventory, 120)


def test_a_stopped_kubelet_is_reported(lab):
    lab.on("wk1", "systemctl stop kubelet")
    try:
        assert "journalctl -u kubelet" in problems(lab.inventory)["kubelet.units", "wk1"]
    finally:
        lab.on("wk1", "systemctl start kubelet")
    wait_until_healthy(lab.inventory, 60)


def test_all_certificates_are_listed_and_a_renewal_without_a_restart_is_reported(lab):
    def warnings():
        findings = lab.json("certs")["findings"]
        return [finding for finding in findings if (finding["check"], finding["level"]) == ("certs.served", "warn")]

    assert warnings() == []
    shown = json.loads(lab.on("cp1", "kubeadm certs check-expiration --output json 2>/dev/null"))
    names = {re.sub("^etcd-", "etcd/", entry["name"]) for entry in shown["certificates"] if not entry["missing"]}
    assert len(names) > 9
    assert {("cp1", name) for name in names} <= credentials(lab).keys()
    lab.on("cp1", "cp -p /etc/kubernetes/scheduler.conf /root; kubeadm certs renew scheduler.conf")
    try:
        (warning,) = warnings()
    finally:
        lab.on("cp1", "mv /root/scheduler.conf /etc/kubernetes")
    assert warning["node"] == "cp1"
    assert "kube-scheduler" in warning["text"]


def test_etcd_is_defragmented_without_writing_to_the_machines(lab):
    assert len(lab.json("etcd", "defrag", "--force", "--yes")["done"]) == 3
    assert lab.on("cp1", "ls -d /run/cpkit /etc/cpkit /var/lib/cpkit 2>/dev/null || true") == ""


def test_a_backup_has_the_encryption_keys(lab, tmp_path):
    """The API servers see the keys at another path than the one on the machines."""
    manifest, keys = f"{MANIFESTS}/kube-apiserver.yaml", "/etc/kubernetes/keys"
    edits = {
        "^    - --secure-port": "    - --encryption-provider-config=/keys/secrets.yaml",
        "^    volumeMounts:": "    - {name: keys, mountPath: /keys}",
        "^  volumes:": f"  - {{name: keys, hostPath: {{path: {keys}}}}}",
    }
    script = "\n".join(f"/{line}/a\\\n{text}" for line, text in edits.items())
    for node in NODES:
        lab.on(node, f"mkdir {keys}; cat >{keys}/secrets.yaml <<'END'\n{KEYS}END")
        lab.on(node, f"cat >/root/edits <<'END'\n{script}\nEND")
        running = lab.on(node, "pidof kube-apiserver")
        lab.on(node, f"sed -f /root/edits {manifest} >/root/new; mv /root/new {manifest}")
        lab.on(node, f"timeout 180 tail --pid={running} -f /dev/null")
    wait_until_healthy(lab.inventory, 180)
    lab.on("cp1", f"{KUBECTL} create secret generic kept --from-literal=a=b")
    assert drilled_backup(lab.inventory, tmp_path)["secrets"] >= 1


def test_the_last_members_data_is_backed_up_when_no_member_serves(lab, tmp_path):
    """If the kubelet restarts etcd while there is no quorum, that member serves no client."""
    identity = ("--identity", str(configure_backups(lab, tmp_path)))
    revision = lab.on("cp1", f"{KUBECTL} create configmap last --output=jsonpath={{.metadata.resourceVersion}}")
    lab.power_off("cp2", "cp3")
    before = lab.on("cp1", "pidof etcd")
    lab.on("cp1", f"kill {before}")
    wait_until(lambda: lab.on("cp1", "pidof etcd || true") not in {"", before}, 300, poll=1)
    saved = lab.json("backup", "etcd")["backup"]
    assert saved["revision"] >= int(revision)
    assert saved["source"]["node"] == "cp1"
    assert lab.on("cp1", "pidof etcd"), "it still waits for the others"
    assert "read-etcd" not in lab.on("cp1", "ls /var/lib/cpkit 2>/dev/null || true")
    assert "--lost cp2,cp3" in lab.cpkit("etcd", "recover", *identity, "--dry-run", code=Exit.REFUSED).stderr
    lab.cpkit("backup", "verify", "latest", *identity, "--drill")
    for node in ("cp2", "cp3"):
        lab.node_command("start", node)
    wait_until_healthy(lab.inventory, 300)
