"""A cluster of kubeadm's whose etcd has machines of its own, on which cpkit does not log in."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import Node
from cpkit.operations.lab.kubeadm import adopt_options, offer_version, write_file
from cpkit.versions import version_table
from cpkit.waiting import wait_for
from tests.e2e.etcd_service import etcd_keys, start_etcd
from tests.e2e.kubeadm import KUBECTL, drilled_backup, kubeadm_cluster, problems, succeed
from tests.e2e.lab import Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=9)

MEMBERS = {"etcd1": "sp1", "etcd2": "sp2", "etcd3": "sp3"}
# Where kubeadm's manual has them put.
CLIENT = {
    "caFile": ("/etc/kubernetes/pki/etcd/ca.crt", "ca.pem"),
    "certFile": ("/etc/kubernetes/pki/apiserver-etcd-client.crt", "node-sp1.pem"),
    "keyFile": ("/etc/kubernetes/pki/apiserver-etcd-client.key", "node-sp1-key.pem"),
}


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    made = make_lab(nodes=1, workers=1, balancers=0, spare=3)
    (cp1,) = load_inventory(made.inventory).control_plane
    addresses = {name: made.address(name) for name in MEMBERS.values()}
    nodes = [Node(name, address, "worker", replace(cp1.ssh, host=address)) for name, address in addresses.items()]
    keys = etcd_keys(nodes)  # which do not name the loopback
    start_etcd(made, nodes, keys, "etcd")
    for path, name in CLIENT.values():
        write_file(cp1, path, keys[name])
    urls = [f"https://{address}:2379" for address in addresses.values()]
    kubeadm_cluster(made, etcd={"external": {"endpoints": urls, **{key: path for key, (path, _) in CLIENT.items()}}})
    return made


@pytest.fixture(scope="module")
def inventory(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("inventories") / lab.name
    assert "etcd is external" in succeed("adopt", str(folder), *adopt_options(lab.name))
    with (folder / "group_vars/all.yml").open("a") as file:
        file.write("\nkubeadm_upgrade_args: [--ignore-preflight-errors=all]\n")  # a lab's kernel is that of its host
    return str(folder)


def test_it_is_healthy_and_has_a_proven_backup(lab: Lab, inventory: str, tmp_path: Path) -> None:
    urls = {member: f"https://{lab.address(machine)}:2379" for member, machine in MEMBERS.items()}
    assert load_inventory(inventory).spec.cluster_external_etcd == urls
    assert wait_for(lambda: problems(inventory), lambda found: not found, timeout=30) == {}
    assert "3 voters, 3 healthy" in succeed("health", "-i", inventory)
    assert succeed("health", "-i", inventory, "-o", "prometheus").count("\ncpkit_etcd_db_size_bytes{") == 3
    assert drilled_backup(inventory, tmp_path)["keys"] > 100
    for words in ("certs", "gate before etcd2", "etcd members", "etcd alarms", "etcd defrag --force --yes"):
        succeed(*words.split(), "-i", inventory)


def test_a_stopped_member_is_named_and_closes_the_gate(lab: Lab, inventory: str) -> None:
    lab.on("sp1", "systemctl stop etcd")
    try:
        assert f"{lab.address('sp1')}:2379 does not answer" in problems(inventory)["etcd.members", "etcd1"]
        assert run_cpkit("gate", "before", "etcd2", "-i", inventory, "--allow-degraded").returncode == Exit.REFUSED
        assert run_cpkit("gate", "before", "cp1", "-i", inventory).returncode == Exit.REFUSED
    finally:
        lab.on("sp1", "systemctl start etcd")


def test_certificates_are_renewed_but_for_that_of_etcds_own_ca(inventory: str) -> None:
    def serials() -> dict[str, str]:
        listed = json.loads(run_cpkit("certs", "-i", inventory, "-o", "json").stdout)["credentials"]
        return {each["name"]: each["serial"] for each in listed if each["kind"] in {"leaf", "kubeconfig"}}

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
