"""A kubeadm cluster with an external etcd, on machines that cpkit does not log in to. The tests run in order."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.inventory.cluster import Node
from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.kubeadm import adopt_options, offer_version, write_file
from cpkit.versions import version_table
from tests.e2e.etcd_service import etcd_keys, start_etcd
from tests.e2e.kubeadm import KUBECTL, drilled_backup, kubeadm_cluster, problems, succeed, wait_until_healthy
from tests.e2e.lab import Lab, LabFactory, cpkit_json, run_cpkit

pytestmark = pytest.mark.long(minutes=9)

MEMBERS = {"etcd1": "sp1", "etcd2": "sp2", "etcd3": "sp3"}
# The paths from kubeadm's documentation.
CLIENT = {
    "caFile": ("/etc/kubernetes/pki/etcd/ca.crt", "ca.pem"),
    "certFile": ("/etc/kubernetes/pki/apiserver-etcd-client.crt", "node-sp1.pem"),
    "keyFile": ("/etc/kubernetes/pki/apiserver-etcd-client.key", "node-sp1-key.pem"),
}


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    lab = make_lab(nodes=1, workers=1, balancers=0, spare=3)
    (cp1,) = load_inventory(lab.inventory).control_plane
    addresses = {name: lab.address(name) for name in MEMBERS.values()}
    nodes = [Node(name, address, "worker", replace(cp1.ssh, host=address)) for name, address in addresses.items()]
    keys = etcd_keys(nodes)  # without 127.0.0.1 in their SANs
    start_etcd(lab, nodes, keys, "etcd")
    for path, name in CLIENT.values():
        write_file(cp1, path, keys[name])
    urls = [f"https://{address}:2379" for address in addresses.values()]
    kubeadm_cluster(lab, etcd={"external": {"endpoints": urls, **{key: path for key, (path, _) in CLIENT.items()}}})
    return lab


@pytest.fixture(scope="module")
def inventory(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> str:
    directory = tmp_path_factory.mktemp("inventories") / lab.name
    succeed("adopt", str(directory), *adopt_options(lab.name))
    with (directory / "group_vars/all.yml").open("a") as file:
        file.write("\nkubeadm_upgrade_args: [--ignore-preflight-errors=all]\n")  # a lab shares its host's kernel
    return str(directory)


def test_it_is_healthy_and_has_a_proven_backup(lab: Lab, inventory: str, tmp_path: Path) -> None:
    urls = {member: f"https://{lab.address(machine)}:2379" for member, machine in MEMBERS.items()}
    assert load_inventory(inventory).spec.cluster_external_etcd == urls
    wait_until_healthy(inventory, 30)
    assert cpkit_json("health", "-i", inventory)["etcd"]["fault_tolerance"] == 1
    assert succeed("health", "-i", inventory, "-o", "prometheus").count("\ncpkit_etcd_db_size_bytes{") == 3
    assert drilled_backup(inventory, tmp_path)["keys"] > 100
    for words in ("certs", "gate before etcd2", "etcd members", "etcd alarms", "etcd defrag --force --yes"):
        succeed(*words.split(), "-i", inventory)


def test_a_stopped_member_is_reported_and_closes_the_gate(lab: Lab, inventory: str) -> None:
    lab.on("sp1", "systemctl stop etcd")
    try:
        assert f"{lab.address('sp1')}:2379" in problems(inventory)["etcd.members", "etcd1"]
        assert run_cpkit("gate", "before", "etcd2", "-i", inventory, "--allow-degraded").returncode == Exit.REFUSED
        assert run_cpkit("gate", "before", "cp1", "-i", inventory).returncode == Exit.REFUSED
    finally:
        lab.on("sp1", "systemctl start etcd")


def test_certificates_are_renewed_except_for_the_one_from_etcds_ca(inventory: str) -> None:
    def serials() -> dict[str, str]:
        listed = json.loads(run_cpkit("certs", "-i", inventory, "-o", "json").stdout)["credentials"]
        return {entry["name"]: entry["serial"] for entry in listed if entry["kind"] in {"leaf", "kubeconfig"}}

    before = serials()
    succeed("rotate-certs", "-i", inventory, "--all", "--yes")
    assert {*dict(before.items() & serials().items())} == {"apiserver-etcd-client", "kubelet-client-current.pem"}


def test_kubernetes_is_upgraded_and_etcd_left_alone(lab: Lab, inventory: str) -> None:
    before, newest = load_inventory(inventory), [*version_table().minors.values()][-1].kubernetes
    offer_version(before, newest)
    succeed("upgrade", "rolling", "-i", inventory, "--to", str(newest), "--yes", "--no-backup")
    assert lab.on("cp1", f"{KUBECTL} version").count(str(newest)) == 2
    after = load_inventory(inventory).spec
    assert (after.kubernetes, after.etcd) == (newest, before.spec.etcd)
