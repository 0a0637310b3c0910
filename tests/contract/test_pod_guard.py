"""Pods cannot inject VXLAN packets or spoof addresses, on two nodes that are network namespaces."""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from select import select

import pytest

from cpkit.paths import ansible_root
from cpkit.waiting import wait_for
from tests.contract.namespaces import Namespace
from tests.vxlan import udp_packet, vxlan_frame

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")

TABLE = "cpkit-pod-guard"
PODS = {"sender": "10.244.1.2", "near": "10.244.1.3", "far": "10.244.2.2"}
FORGED = "10.244.2.77"
# What flannel and kube-proxy set up. The Services have a hostNetwork Pod or an ordinary Pod as their endpoint.
NODE = """
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
ip address add 192.0.2.{me}/24 dev eth0; ip address add 192.0.2.1{me}/24 dev eth0; ip link set eth0 up
ip route add default via 192.0.2.{other}
ip link add flannel.1 address 02:00:00:00:00:0{me} type vxlan id 1 local 192.0.2.{me} dev eth0 dstport 8472 nolearning
ip address add 10.244.{me}.0/32 dev flannel.1; ip link set flannel.1 up
ip neighbour add 10.244.{other}.0 lladdr 02:00:00:00:00:0{other} dev flannel.1
bridge fdb add 02:00:00:00:00:0{other} dev flannel.1 dst 192.0.2.{other}
ip route add 10.244.{other}.0/24 via 10.244.{other}.0 dev flannel.1 onlink
nft --file -
"""
NAT = """table ip nat {
  chain services {
    type nat hook prerouting priority dstnat
    udp dport 30001 dnat to 192.0.2.1:8472
    udp dport 30002 dnat to 192.0.2.2:8472
    udp dport 30003 dnat to 10.244.2.2:8472
  }
  chain masquerading {
    type nat hook postrouting priority srcnat
    ip saddr 10.244.0.0/16 ip daddr != 10.244.0.0/16 masquerade
    ct status dnat masquerade
  }
}
"""
Lab = dict[str, Namespace]


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with ExitStack() as stack:
        lab = {name: Namespace.create(stack) for name in ("node1", "node2", *PODS)}
        lab["node1"].run(f"ip link add eth0 type veth peer name eth0 netns {lab['node2'].pid}")
        for me, other in ((1, 2), (2, 1)):
            lab[f"node{me}"].run(NODE.format(me=me, other=other), NAT)
        for name, address in PODS.items():
            number = address.split(".")[2]
            lab[f"node{number}"].attach(lab[name], f"veth{name}", address, f"10.244.{number}.1")
        lab["node1"].run("sysctl -qw net.ipv4.conf.vethsender.accept_local=1")  # or else the kernel drops some itself
        yield lab


@contextmanager
def guarded(directory: Path, *nodes: Namespace) -> Iterator[None]:
    template = (ansible_root() / "roles/pod_network/templates/pod-guard.nft.j2").read_text()
    (directory / "rules.nft").write_text(template.replace("{{ cluster_pod_cidr }}", "10.244.0.0/16"))
    service = [
        sys.executable,
        ansible_root() / "roles/network_policy/files/nft_table.py",
        TABLE,
        directory / "rules.nft",
    ]
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.run, f"nft delete table ip {TABLE}")
            process = stack.enter_context(subprocess.Popen([*node.enter, *service], stdout=subprocess.PIPE))
            stack.callback(process.kill)
            assert process.stdout
            assert process.stdout.readline()
        yield


def udp(namespace: Namespace, port: int = 0) -> socket.socket:
    created = namespace.open(lambda: socket.socket(type=socket.SOCK_DGRAM))
    created.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    created.settimeout(10)
    created.bind(("", port))
    return created


def dropped(lab: Lab) -> int:
    listing = "".join(lab[node].run(f"nft list table ip {TABLE}") for node in ("node1", "node2"))
    return sum(int(part.split()[0]) for part in listing.split("counter packets ")[1:])


def assert_only_the_guard_stops(lab: Lab, directory: Path, victim: str, send: Callable[[], object]) -> None:
    with udp(lab[victim], 9999) as listener:
        send()
        assert listener.recv(4096).startswith(b"forged")
        with guarded(directory, lab["node1"], lab["node2"]):
            send()
            assert wait_for(lambda: dropped(lab), bool, timeout=10)
            assert not select([listener], [], [], 0)[0]


@pytest.mark.parametrize(
    ("address", "port", "node", "size"),
    [
        pytest.param("192.0.2.1", 8472, 1, 0, id="own node"),
        pytest.param("10.244.1.1", 8472, 1, 0, id="own gateway"),
        pytest.param("10.244.1.0", 8472, 1, 0, id="own flannel.1"),
        pytest.param("255.255.255.255", 8472, 1, 0, id="broadcast"),
        pytest.param("224.0.0.1", 8472, 1, 0, id="multicast"),
        pytest.param("192.0.2.2", 8472, 2, 0, id="other node"),
        pytest.param("192.0.2.12", 8472, 2, 0, id="second address of the other node"),
        pytest.param("192.0.2.2", 8472, 2, 3000, id="fragments"),
        pytest.param("10.244.2.0", 8472, 2, 0, id="other flannel.1"),
        pytest.param("10.244.2.1", 8472, 2, 0, id="other gateway"),
        pytest.param("10.96.0.9", 30001, 1, 0, id="Service to own node"),
        pytest.param("10.96.0.9", 30002, 2, 0, id="Service to other node"),
        pytest.param("192.0.2.2", 30012, 2, 0, id="NodePort of the other node to itself"),
        pytest.param("192.0.2.2", 30011, 1, 0, id="NodePort of the other node to a third"),
    ],
)
def test_a_pod_cannot_inject_vxlan(lab: Lab, tmp_path: Path, address: str, port: int, node: int, size: int) -> None:
    if port > 30010:  # only node2 translates these
        lab["node2"].run(f"nft add rule ip nat services udp dport {port} dnat to 192.0.2.{node}:8472")
    victim = {1: "near", 2: "far"}[node]
    frame = vxlan_frame(f"02:00:00:00:00:0{node}", udp_packet(FORGED, PODS[victim], 9999, b"forged" + bytes(size)))
    with udp(lab["sender"]) as sender:  # the same flow both times: conntrack already knows it when the guard starts
        assert_only_the_guard_stops(lab, tmp_path, victim, lambda: sender.sendto(frame, (address, port)))


@pytest.mark.parametrize(
    ("source", "victim"),
    [(FORGED, "near"), (PODS["near"], "far"), ("10.244.1.1", "near"), ("192.0.2.2", "near"), ("198.51.100.7", "far")],
)
def test_a_pod_with_net_raw_cannot_spoof_its_address(lab: Lab, tmp_path: Path, source: str, victim: str) -> None:
    packet = udp_packet(source, PODS[victim], 9999, b"forged")
    with lab["sender"].open(lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)) as raw:
        assert_only_the_guard_stops(lab, tmp_path, victim, lambda: raw.sendto(packet, (PODS[victim], 0)))


def test_a_broadcast_without_a_source_address_cannot_inject_vxlan(lab: Lab, tmp_path: Path) -> None:
    frame = vxlan_frame("02:00:00:00:00:01", udp_packet(FORGED, PODS["near"], 9999, b"forged"))
    packet, link = udp_packet("0.0.0.0", "255.255.255.255", 8472, frame), ("eth0", 0x800, 0, 0, b"\xff" * 6)  # noqa: S104
    with lab["sender"].open(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)) as raw:
        assert_only_the_guard_stops(lab, tmp_path, "near", lambda: raw.sendto(packet, link))


@pytest.mark.parametrize(
    ("client", "server", "port", "target"),
    [
        ("sender", "near", 8472, (PODS["near"], 8472)),
        ("sender", "far", 8472, (PODS["far"], 8472)),
        ("sender", "far", 8472, ("10.96.0.9", 30003)),
        ("node1", "far", 8472, (PODS["far"], 8472)),
        ("sender", "node1", 53, ("192.0.2.1", 53)),
        ("sender", "node2", 53, ("192.0.2.2", 53)),
    ],
)
def test_ordinary_traffic_passes(
    lab: Lab, tmp_path: Path, client: str, server: str, port: int, target: tuple[str, int]
) -> None:
    source_port = 8472 if client in PODS else 0  # the reply then goes to that port, too
    with (
        guarded(tmp_path, lab["node1"], lab["node2"]),
        udp(lab[server], port) as to,
        udp(lab[client], source_port) as by,
    ):
        by.sendto(b"ping", target)
        to.sendto(b"pong", to.recvfrom(10)[1])
        assert by.recv(10) == b"pong"


def test_changed_rules_are_restored(tmp_path: Path) -> None:
    with ExitStack() as stack:
        node = Namespace.create(stack)
        stack.enter_context(guarded(tmp_path, node))
        rules = node.rules(TABLE)
        for command in (
            "flush ruleset",
            f"delete table ip {TABLE}",
            f"flush table ip {TABLE}",
            f"flush chain ip {TABLE} vxlan_senders",
            f"insert rule ip {TABLE} input accept",
            f"add table ip {TABLE} {{ flags dormant; }}",
        ):
            node.run(f"nft '{command}'")
            assert wait_for(lambda: node.rules(TABLE), rules.__eq__, timeout=20) == rules, command
