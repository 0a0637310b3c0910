"""Machines on which no cluster would work are refused, and later changes to a machine are reported and repaired."""

import re
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.journal import Role, events_of, results
from tests.e2e.lab import LabFactory, cpkit

pytestmark = pytest.mark.long(minutes=13)
ASIDE = "/root/snapshot"


def test_preflight_reports_what_would_break_the_pod_network(make_lab: LabFactory) -> None:
    lab = make_lab(nodes=1, balancers=0, workers=1, like="firewall,loopback-dns,other-network")
    findings = lab.json("preflight", code=Exit.REFUSED)["findings"]
    assert {(finding["check"], finding["node"]) for finding in findings if finding["level"] == "fail"} == {
        ("dns.upstream", "cp1"),
        *((check, node) for check in ("pods.forwarded", "leftovers") for node in ("cp1", "wk1")),
    }


def test_bootstrap_stops_at_an_endpoint_without_hairpin_traffic(make_lab: LabFactory, tmp_path: Path) -> None:
    lab = make_lab(nodes=1, balancers=0, like="one-way-endpoint", addons=False)
    error = lab.cpkit("bootstrap", "--yes", code=Exit.FAILED).stderr.partition("Error: ")[2]
    assert load_inventory(lab.inventory).endpoint.host in error
    assert results(events_of(*lab.runs("bootstrap")), "failed") == [(Role.kube_apiserver, "cp1")]
    lab.on("cp1", "nft delete table ip endpoint")
    bootstrap(lab, tmp_path)


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(make_lab(nodes=3, balancers=0, addons=False), tmp_path_factory.mktemp("changed"))


FIREWALL = """nft -f - <<END
add table ip firewall
add chain ip firewall FORWARD { type filter hook forward priority 0; policy drop; }
END"""


def test_a_firewall_that_drops_pod_traffic_is_reported(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    cluster.on_each(FIREWALL, ["cp2"])
    health = cluster.wait_for_health(lambda health: ("node.forwarding", "cp2") in health.problems("fail"))
    assert "ip firewall FORWARD" in health.text("node.forwarding", "cp2")
    cluster.on_each("nft delete table ip firewall", ["cp2"])
    cluster.wait_until_healthy()


def test_deleted_rules_and_routes_are_restored(cluster: Cluster) -> None:
    def written() -> set[str]:
        listing = "nft list tables | grep -e kube-proxy -e flannel; ip route show dev flannel.1"
        return set(cluster.lab.on("cp2", listing).splitlines())

    cluster.wait_until_healthy()
    before, flush = written(), "nft flush ruleset"  # as nftables.service does when it is restarted
    for command in (flush, "ip route flush dev flannel.1"):  # as systemd-networkd does
        cluster.on_each(command, ["cp2"])
        wait_until(lambda: written() >= before, 60, lambda: f"{before - written()} is missing")
    cluster.on_each(f"systemctl stop cpkit-network; {flush}", ["cp2"])
    cluster.wait_for_health(lambda health: ("node.routes", "cp2") in health.problems("fail"))
    cluster.on_each("systemctl restart kube-proxy flannel; systemctl start cpkit-network", ["cp2"])
    cluster.wait_until_healthy()


def test_a_member_reverted_to_a_vm_snapshot_is_reported_and_replaced(cluster: Cluster) -> None:
    cluster.on_each(
        f"systemctl stop kube-apiserver etcd; cp --archive /var/lib/etcd {ASIDE}; systemctl start etcd kube-apiserver",
        ["cp2"],
        timeout=60,
    )
    cluster.wait_until_healthy()
    for number in range(20):
        cluster.kubectl("create", "configmap", f"since-{number}")
    cluster.on_each(
        "systemctl stop kube-apiserver etcd; rm --recursive /var/lib/etcd/member; "
        f"mv {ASIDE}/member /var/lib/etcd/; systemctl start --no-block etcd kube-apiserver",
        ["cp2"],
        timeout=60,
    )
    health = cluster.wait_for_health(lambda health: health.host("cp2").get("etcd_forgot"), 90)
    assert ("etcd.members", "cp2") in health.problems("fail")
    cluster.lab.cpkit("node", "replace", "cp2", "--abandon-data", "--yes")
    assert cluster.wait_until_healthy().voters == (3, 3)
    assert len(cluster.kubectl("get", "configmaps", "-o", "name").split()) == 21


def test_a_cluster_that_was_moved_to_other_addresses_keeps_its_data(cluster: Cluster, tmp_path: Path) -> None:
    lab = cluster.lab
    cluster.kubectl("create", "configmap", "moved", "--from-literal=from=afar")
    recipient = cpkit("backup", "key", str(tmp_path / "key")).stdout.strip()
    for node in load_inventory(lab.inventory).control_plane:
        moved = re.sub(r"1(?=\d$)", "6", node.address)
        route = lab.on(node.name, "ip route show default")  # deleted with the address
        change = (
            f"ip address delete {node.address}/24 dev eth0; ip address add {moved}/24 dev eth0; ip route add {route}"
        )
        lab.on(node.name, f"systemd-run sh -c 'sleep 1; {change}; systemctl restart --no-block etcd'")
        for file in (lab.inventory / "hosts.yml", lab.inventory / "known_hosts"):
            file.write_text(re.sub(rf"{node.address}\b", moved, file.read_text()))
    cluster.wait_for_health(lambda health: any(health.host(f"cp{n}").get("etcd_lost_address") for n in (1, 2, 3)), 60)
    store = ("--store", str(tmp_path / "store"))
    lab.cpkit("backup", "etcd", *store, "--recipient", recipient)
    lab.cpkit("reset", "--confirm", lab.name)
    lab.cpkit("restore", "etcd", "latest", *store, "--identity", str(tmp_path / "key"), "--confirm", lab.name)
    cluster.wait_until_healthy()
    assert cluster.kubectl("get", "configmap", "moved", "-o", "jsonpath={.data.from}") == "afar"
