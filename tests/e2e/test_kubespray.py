"""A cluster with kubespray's layout is read and backed up, and nothing is changed on it.

kubespray itself needs registries. So kubeadm makes the cluster as kubespray has it do: with its keys in another folder,
and an etcd that runs as a service, with a CA and names of its own. A second one has the Events.
"""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from cpkit.binaries.fetch import ensure
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import Node
from cpkit.lab.containers import path_on_node
from cpkit.operations.lab.kubeadm import adopt_options, write_file
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from cpkit.waiting import wait_for
from tests.e2e.kubeadm import KUBECTL, STATE, kubeadm_cluster, problems, succeed
from tests.e2e.lab import Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long

Adopted = dict[str, Any]
SSL = "/etc/ssl/etcd/ssl"
PORTS = {"etcd": (2379, 2380), "etcd-events": (2383, 2382)}


def etcd_keys(nodes: Sequence[Node]) -> dict[str, str]:
    authority = new_authority("etcd-ca", key_type="rsa-2048", days=36500)
    files = {"ca.pem": authority.certificate_pem, "ca-key.pem": authority.key_pem}
    sans = ("localhost", "127.0.0.1", *(node.address for node in nodes))
    for name in (f"{kind}-{node.name}" for node in nodes for kind in ("member", "admin", "node")):
        key = new_key("rsa-2048")
        leaf = issue(authority, Profile(f"etcd-{name}", sans=sans, server=True), key=key, days=36500)
        files |= {f"{name}.pem": certificate_to_pem(leaf), f"{name}-key.pem": key_to_pem(key)}
    return files


def etcd_settings(unit: str, node: Node, nodes: Sequence[Node]) -> str:
    clients, peers = PORTS[unit]
    members = {each: f"{unit}{number}" for number, each in enumerate(nodes, 1)}
    given = {
        "NAME": members[node],
        "DATA_DIR": f"/var/lib/{unit}",
        "INITIAL_CLUSTER": ",".join(f"{name}=https://{each.address}:{peers}" for each, name in members.items()),
        "ADVERTISE_CLIENT_URLS": f"https://{node.address}:{clients}",
        "LISTEN_CLIENT_URLS": f"https://{node.address}:{clients},https://127.0.0.1:{clients}",
        **dict.fromkeys(("LISTEN_PEER_URLS", "INITIAL_ADVERTISE_PEER_URLS"), f"https://{node.address}:{peers}"),
        "HEARTBEAT_INTERVAL": 250,
        "ELECTION_TIMEOUT": 5000,
    }
    member, admin = f"{SSL}/member-{node.name}", f"{SSL}/admin-{node.name}"
    for kind in ("", "PEER_"):
        given |= {f"{kind}TRUSTED_CA_FILE": f"{SSL}/ca.pem", f"{kind}CLIENT_CERT_AUTH": "true"}
        given |= {f"{kind}CERT_FILE": f"{member}.pem", f"{kind}KEY_FILE": f"{member}-key.pem"}
    lines = [f"ETCD_{name}={value}" for name, value in given.items()]
    return "\n".join([*lines, f"ETCDCTL_CERT={admin}.pem", f"ETCDCTL_KEY={admin}-key.pem", ""])


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    made = make_lab(nodes=3, workers=1, balancers=0)
    cluster = load_inventory(made.inventory)
    nodes, program = cluster.control_plane, ensure(cluster.spec.kubernetes, cluster.spec.etcd)["etcd"].path
    keys = etcd_keys(nodes)
    for node in nodes:
        for name, text in keys.items():
            write_file(node, f"{SSL}/{name}", text)
        for unit in PORTS:
            write_file(node, f"/etc/{unit}.env", etcd_settings(unit, node, nodes))
            service = f"[Service]\nType=notify\nEnvironmentFile=/etc/{unit}.env\nExecStart={path_on_node(program)}\n"
            write_file(node, f"/etc/systemd/system/{unit}.service", service)
        made.on(node.name, f"systemctl start --no-block {' '.join(PORTS)}")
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
    inventory, identity, store = adopted["inventory"], str(tmp_path / "backup.key"), str(tmp_path / "store")
    before = {node: lab.on(node, STATE) for node in adopted["control_plane"]}
    assert adopted["variables"]["cluster_layout"] == "kubespray"
    assert adopted["variables"]["etcd_election_timeout_ms"] == 5000
    assert any("a second etcd has the Events" in note for note in adopted["notes"])
    assert wait_for(lambda: problems(inventory), lambda found: not found, timeout=30) == {}
    recipient = re.findall(r"age1\w+", succeed("backup", "key", identity))[0]
    succeed("backup", "etcd", "-i", inventory, "--store", store, "--recipient", recipient)
    drilled = succeed("backup", "verify", "latest", "--store", store, "--identity", identity, "--drill", "-o", "json")
    assert json.loads(drilled)[0]["drill"]["secrets"] >= 1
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
