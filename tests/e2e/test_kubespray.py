"""A cluster with kubespray's layout is read and backed up, and nothing is changed on it.

kubespray itself needs registries. So kubeadm makes the cluster as kubespray has it do: with its keys in another folder,
and an etcd that runs as a service, with a CA and names of its own. A second one has the Events.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.kubeadm import adopt_options
from cpkit.waiting import wait_for
from tests.e2e.etcd_service import PORTS, SSL, etcd_keys, start_etcd
from tests.e2e.kubeadm import KUBECTL, STATE, drilled_backup, kubeadm_cluster, problems, succeed
from tests.e2e.lab import Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=5)

Adopted = dict[str, Any]


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    made = make_lab(nodes=3, workers=1, balancers=0)
    cluster = load_inventory(made.inventory)
    nodes = cluster.control_plane
    start_etcd(made, nodes, etcd_keys(nodes, "127.0.0.1"), *PORTS)
    for node in cluster.nodes:
        made.on(node.name, "mkdir -p /etc/kubernetes/ssl && ln -s /etc/kubernetes/ssl /etc/kubernetes/pki")
    urls = {unit: [f"https://{node.address}:{port}" for node in nodes] for unit, (port, _) in PORTS.items()}
    files = {"caFile": f"{SSL}/ca.pem", "certFile": f"{SSL}/node-cp1.pem", "keyFile": f"{SSL}/node-cp1-key.pem"}
    events = {"name": "etcd-servers-overrides", "value": f"/events#{';'.join(urls['etcd-events'])}"}
    kubeadm_cluster(
        made,
        certificatesDir="/etc/kubernetes/ssl",
        etcd={"external": {"endpoints": urls["etcd"], **files}},
        apiServer={"extraArgs": [events], "certSANs": ["127.0.0.1"]},
    )
    for node in nodes:
        made.on(node.name, "sed -i 's|server: .*|server: https://127.0.0.1:6443|' /etc/kubernetes/admin.conf")
    made.on("cp1", f"{KUBECTL} create secret generic kept --from-literal=a=b")
    return made


@pytest.fixture(scope="module")
def adopted(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("inventories") / lab.name
    return json.loads(succeed("adopt", str(folder), *adopt_options(lab.name), "-o", "json"))


def test_it_is_healthy_has_a_proven_backup_and_is_unchanged(lab: Lab, adopted: Adopted, tmp_path: Path) -> None:
    inventory = adopted["inventory"]
    before = {node: lab.on(node, STATE) for node in adopted["control_plane"]}
    assert adopted["variables"]["cluster_layout"] == "kubespray"
    assert adopted["variables"]["etcd_election_timeout_ms"] == 5000
    assert any("a second etcd has the Events" in note for note in adopted["notes"])
    assert wait_for(lambda: problems(inventory), lambda found: not found, timeout=30) == {}
    assert drilled_backup(inventory, tmp_path)["secrets"] >= 1
    for words in ("health", "gate before cp2", "etcd members", "etcd alarms", "etcd defrag --force --yes"):
        succeed(*words.split(), "-i", inventory)
    assert {node: lab.on(node, STATE) for node in before} == before


def test_certificates_are_listed_with_their_real_files(adopted: Adopted) -> None:
    listed = json.loads(succeed("certs", "-i", adopted["inventory"], "-o", "json"))["credentials"]
    found = {each["name"]: each for each in listed if each["node"] == "cp2"}
    assert (found["etcd/server"]["path"], found["etcd/server"]["served"]) == (f"{SSL}/member-cp2.pem", "yes")
    assert (found["etcd/ca"]["path"], found["etcd/ca"]["key"]) == (f"{SSL}/ca.pem", "match")
    assert found["apiserver-etcd-client"]["accepted"] == "yes"


def test_a_kubeconfig_names_the_endpoint_and_not_the_loopback(adopted: Adopted, tmp_path: Path) -> None:
    succeed("kubeconfig", "-i", adopted["inventory"], "--kubeconfig", str(tmp_path / "config"))
    assert f"server: https://{adopted['endpoint']}:6443" in (tmp_path / "config").read_text()


def test_a_stopped_member_is_named_by_its_node_and_closes_the_gate(lab: Lab, adopted: Adopted) -> None:
    lab.on("cp3", "systemctl stop etcd")
    assert "journalctl -u etcd" in problems(adopted["inventory"])["etcd.members", "cp3"]
    assert run_cpkit("gate", "before", "cp2", "-i", adopted["inventory"]).returncode == Exit.REFUSED
