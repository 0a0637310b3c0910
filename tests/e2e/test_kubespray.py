"""A cluster with Kubespray's layout is inspected and backed up, and nothing on it is changed.

Kubespray needs registries, so kubeadm creates the cluster the way Kubespray configures it: the PKI is in another
directory, etcd runs as a service with its own CA and file names, and a second etcd stores the Events.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.kubeadm import adopt_options
from tests.e2e.etcd_service import PORTS, SSL, etcd_keys, start_etcd
from tests.e2e.kubeadm import KUBECTL, STATE, drilled_backup, kubeadm_cluster, problems, succeed, wait_until_healthy
from tests.e2e.lab import Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=4)

Adopted = dict[str, Any]


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    lab = make_lab(nodes=3, workers=1, balancers=0)
    cluster = load_inventory(lab.inventory)
    nodes = cluster.control_plane
    start_etcd(lab, nodes, etcd_keys(nodes, "127.0.0.1"), *PORTS)
    for node in cluster.nodes:
        lab.on(node.name, "mkdir -p /etc/kubernetes/ssl && ln -s /etc/kubernetes/ssl /etc/kubernetes/pki")
    urls = {unit: [f"https://{node.address}:{port}" for node in nodes] for unit, (port, _) in PORTS.items()}
    files = {"caFile": f"{SSL}/ca.pem", "certFile": f"{SSL}/node-cp1.pem", "keyFile": f"{SSL}/node-cp1-key.pem"}
    events = {"name": "etcd-servers-overrides", "value": f"/events#{';'.join(urls['etcd-events'])}"}
    kubeadm_cluster(
        lab,
        certificatesDir="/etc/kubernetes/ssl",
        etcd={"external": {"endpoints": urls["etcd"], **files}},
        apiServer={"extraArgs": [events], "certSANs": ["127.0.0.1"]},
    )
    for node in nodes:
        lab.on(node.name, "sed -i 's|server: .*|server: https://127.0.0.1:6443|' /etc/kubernetes/admin.conf")
    lab.on("cp1", f"{KUBECTL} create secret generic kept --from-literal=a=b")
    return lab


@pytest.fixture(scope="module")
def adopted(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Any:
    directory = tmp_path_factory.mktemp("inventories") / lab.name
    return json.loads(succeed("adopt", str(directory), *adopt_options(lab.name), "-o", "json"))


def test_it_is_healthy_has_a_proven_backup_and_is_unchanged(lab: Lab, adopted: Adopted, tmp_path: Path) -> None:
    inventory = adopted["inventory"]
    before = {node: lab.on(node, STATE) for node in adopted["control_plane"]}
    assert adopted["variables"]["cluster_layout"] == "kubespray"
    assert adopted["variables"]["etcd_election_timeout_ms"] == 5000
    assert any("Events" in note for note in adopted["notes"])
    wait_until_healthy(inventory, 30)
    assert drilled_backup(inventory, tmp_path)["secrets"] >= 1
    for words in ("health", "gate before cp2", "etcd members", "etcd alarms", "etcd defrag --force --yes"):
        succeed(*words.split(), "-i", inventory)
    assert {node: lab.on(node, STATE) for node in before} == before


def test_certificates_are_listed_with_their_real_files(adopted: Adopted) -> None:
    listed = json.loads(succeed("certs", "-i", adopted["inventory"], "-o", "json"))["credentials"]
    on_cp2 = {entry["name"]: entry for entry in listed if entry["node"] == "cp2"}
    assert (on_cp2["etcd/server"]["path"], on_cp2["etcd/server"]["served"]) == (f"{SSL}/member-cp2.pem", "yes")
    assert (on_cp2["etcd/ca"]["path"], on_cp2["etcd/ca"]["key"]) == (f"{SSL}/ca.pem", "match")
    assert on_cp2["apiserver-etcd-client"]["accepted"] == "yes"


def test_a_kubeconfig_has_the_endpoint_and_not_the_loopback_address(adopted: Adopted, tmp_path: Path) -> None:
    succeed("kubeconfig", "-i", adopted["inventory"], "--kubeconfig", str(tmp_path / "config"))
    assert f"server: https://{adopted['endpoint']}:6443" in (tmp_path / "config").read_text()


def test_a_stopped_member_is_reported_under_its_node_and_closes_the_gate(lab: Lab, adopted: Adopted) -> None:
    lab.on("cp3", "systemctl stop etcd")
    assert "journalctl -u etcd" in problems(adopted["inventory"])["etcd.members", "cp3"]
    assert run_cpkit("gate", "before", "cp2", "-i", adopted["inventory"]).returncode == Exit.REFUSED
