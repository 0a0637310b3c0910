"""Machines on which no cluster would work are refused, and machines that were changed later are named and mended."""

import json
import re
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=18)
ASIDE = "/root/put-back"


def test_preflight_names_what_would_keep_pods_apart(make_lab: LabFactory) -> None:
    lab = make_lab(nodes=1, balancers=0, workers=1, like="firewall,loopback-dns,other-network")
    done = run_cpkit("preflight", "-i", lab.name, "-o", "json")
    failed = {(each["check"], each["node"]) for each in json.loads(done.stdout)["findings"] if each["level"] == "fail"}
    assert done.returncode == Exit.REFUSED
    assert failed == {
        ("dns.upstream", "cp1"),
        *((check, node) for check in ("pods.forwarded", "leftovers") for node in ("cp1", "wk1")),
    }


def test_bootstrap_names_an_endpoint_that_does_not_lead_back(make_lab: LabFactory) -> None:
    lab = make_lab(nodes=1, balancers=0, like="one-way-endpoint")
    refused = run_cpkit("bootstrap", "-i", lab.name, "--yes", timeout=TIMEOUT)
    assert refused.returncode == Exit.FAILED
    assert "Your load balancer must lead" in refused.stderr
    lab.on("cp1", "nft delete table ip endpoint")
    resumed = run_cpkit("bootstrap", "-i", lab.name, "--yes", timeout=TIMEOUT)
    assert resumed.returncode == Exit.OK, resumed.stderr


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(make_lab(nodes=3, balancers=0), tmp_path_factory.mktemp("changed"))


def test_forwarding_that_somebody_turned_off_is_named_and_mended(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    hardened = "echo net.ipv4.ip_forward=0 >/etc/sysctl.d/60-cis.conf; sysctl --quiet --write net.ipv4.ip_forward=0"
    cluster.on_each(hardened, ["cp2"])
    cluster.wait_for_health(lambda health: ("node.forwarding", "cp2") in health.problems("fail"))
    assert run_cpkit("plan", "-i", cluster.lab.name).returncode == Exit.DIFFERENT
    mended = run_cpkit("reconfigure", "-i", cluster.lab.name, "--yes", timeout=TIMEOUT)
    assert mended.returncode == Exit.OK, mended.stderr
    cluster.wait_until_healthy()
    assert cluster.on_each("systemctl restart systemd-sysctl; cat /proc/sys/net/ipv4/ip_forward", ["cp2"]) == {
        "cp2": "1"
    }


FIREWALL = """nft -f - <<END
add table ip firewall
add chain ip firewall FORWARD { type filter hook forward priority 0; policy drop; }
END"""


def test_a_packet_filter_that_was_switched_on_is_named(cluster: Cluster) -> None:
    cluster.on_each(FIREWALL, ["cp2"])
    found = cluster.wait_for_health(lambda health: ("node.forwarding", "cp2") in health.problems("fail"))
    assert "chain ip firewall FORWARD drops the packets of Pods" in found.text("node.forwarding", "cp2")
    cluster.on_each("nft delete table ip firewall", ["cp2"])
    cluster.wait_until_healthy()


def test_rules_and_routes_that_something_deleted_are_written_again(cluster: Cluster) -> None:
    def written() -> set[str]:
        return set(
            cluster.on_each("nft list tables | grep -e kube-proxy -e flannel; ip route show dev flannel.1", ["cp2"])[
                "cp2"
            ].splitlines()
        )

    cluster.wait_until_healthy()
    before, flush = written(), "nft flush ruleset"  # as nftables.service does when it is restarted
    for command in (flush, "ip route flush dev flannel.1"):  # as systemd-networkd does
        cluster.on_each(command, ["cp2"])
        wait_until(lambda: written() >= before, 60, lambda: f"{before - written()} is missing")
    cluster.on_each(f"systemctl stop cpkit-network; {flush}", ["cp2"])
    cluster.wait_for_health(lambda health: ("node.routes", "cp2") in health.problems("fail"))
    cluster.on_each("systemctl restart kube-proxy flannel; systemctl start cpkit-network", ["cp2"])
    cluster.wait_until_healthy()


def test_a_member_that_was_put_back_to_a_snapshot_is_named_and_replaced(cluster: Cluster) -> None:
    cluster.on_each(
        f"systemctl stop kube-apiserver etcd; cp --archive /var/lib/etcd {ASIDE}; systemctl start etcd kube-apiserver",
        ["cp2"],
        timeout=60,
    )
    cluster.wait_until_healthy()
    for number in range(100):
        cluster.kubectl("create", "configmap", f"since-{number}")
    cluster.on_each(
        "systemctl stop kube-apiserver etcd; rm --recursive /var/lib/etcd/member; "
        f"mv {ASIDE}/member /var/lib/etcd/; systemctl start --no-block etcd kube-apiserver",
        ["cp2"],
        timeout=60,
    )
    found = cluster.wait_for_health(lambda health: "older than what it had confirmed" in json.dumps(health.report), 90)
    assert found.rc == Exit.REFUSED
    done = run_cpkit("node", "replace", "-i", cluster.lab.name, "cp2", "--abandon-data", "--yes", timeout=TIMEOUT)
    assert done.returncode == Exit.OK, done.stderr
    assert "3 healthy" in cluster.wait_until_healthy().summary
    assert len(cluster.kubectl("get", "configmaps", "-o", "name").split()) == 101


def test_a_cluster_that_was_moved_to_other_addresses_keeps_its_data(cluster: Cluster, tmp_path: Path) -> None:
    lab = cluster.lab
    cluster.kubectl("create", "configmap", "moved", "--from-literal=from=afar")
    recipient = run_cpkit("backup", "key", str(tmp_path / "key")).stdout.strip()
    for node in load_inventory(lab.inventory).control_plane:
        moved = re.sub(r"1(?=\d$)", "6", node.address)
        route = lab.on(node.name, "ip route show default")  # it goes with the address
        change = (
            f"ip address delete {node.address}/24 dev eth0; ip address add {moved}/24 dev eth0; ip route add {route}"
        )
        lab.on(node.name, f"systemd-run sh -c 'sleep 1; {change}; systemctl restart --no-block etcd'")
        for file in (lab.inventory / "hosts.yml", lab.inventory / "known_hosts"):
            file.write_text(re.sub(rf"{node.address}\b", moved, file.read_text()))
    wait_until(lambda: "no longer has" in json.dumps(cluster.health().report), 60)
    store = ("--store", str(tmp_path / "store"))
    for words in (
        ("backup", "etcd", "-i", lab.name, *store, "--recipient", recipient),
        ("reset", "-i", lab.name, "--confirm", lab.name),
        (
            "restore",
            "etcd",
            "latest",
            "-i",
            lab.name,
            *store,
            "--identity",
            str(tmp_path / "key"),
            "--confirm",
            lab.name,
        ),
    ):
        done = run_cpkit(*words, timeout=TIMEOUT)
        assert done.returncode == Exit.OK, done.stderr
    cluster.wait_until_healthy()
    assert cluster.kubectl("get", "configmap", "moved", "-o", "jsonpath={.data.from}") == "afar"
