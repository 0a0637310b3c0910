"""Pods cannot inject VXLAN packets or spoof addresses, and NetworkPolicies stay enforced. The tests run in order."""

import json
import secrets
import shlex
from dataclasses import dataclass
from typing import Any

import pytest

from cpkit.operations.lab.kubeadm_files import PAUSE
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import LabFactory, set_variables
from tests.vxlan import udp_packet, vxlan_frame

pytestmark = pytest.mark.long(minutes=10)

NODES = ("cp1", "wk1")
PLACES = {"sender": "wk1", "friend": "wk1", "near": "wk1", "far": "cp1"}
GUARD = "cpkit-pod-guard"
UNPRIVILEGED = "setpriv --reuid=65534 --regid=65534 --clear-groups --inh-caps=-all --bounding-set=-all"
SEND = """import socket, sys
kind = (socket.SOCK_RAW, socket.IPPROTO_RAW) if sys.argv[2] == "0" else (socket.SOCK_DGRAM,)
socket.socket(socket.AF_INET, *kind).sendto(bytes.fromhex(sys.argv[3]), (sys.argv[1], int(sys.argv[2])))
"""
LISTEN = """import socket
listener = socket.socket(type=socket.SOCK_DGRAM)
listener.bind(("", 8472))
print("listening", flush=True)
while True: print(listener.recv(100).hex(), flush=True)
"""


@dataclass(frozen=True)
class Pod:
    """A Pod, in whose network namespace the tests run the node's Python. It records datagrams to port 8472."""

    cluster: Cluster
    name: str
    node: str
    address: str
    enter: str

    def send(self, address: str, port: int, data: bytes) -> None:
        """Send a datagram without any privilege. Port 0 sends a raw IP packet instead, which needs NET_RAW."""
        python = shlex.join(["python3", "-c", SEND, address, str(port), data.hex()])
        self.cluster.lab.on(self.node, f"{self.enter} {UNPRIVILEGED if port else ''} {python}")

    def received(self, marker: bytes) -> bool:
        return marker.hex() in self.cluster.lab.on(self.node, f"cat /run/{self.name}.received")

    def reaches(self, other: "Pod") -> bool:
        self.send(other.address, 8472, marker := secrets.token_bytes(8))
        return other.received(marker)


Pods = dict[str, Pod]


def create(cluster: Cluster, kind: str, name: str, spec: dict[str, Any]) -> None:
    version = "networking.k8s.io/v1" if kind == "NetworkPolicy" else "v1"
    item = {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {"pod": name}}, "spec": spec}
    cluster.kubectl("create", "--filename=-", stdin=json.dumps(item))


def rules(cluster: Cluster, table: str) -> str:
    return cluster.lab.on("wk1", f"nft --stateless list table ip {table} || true")


def warnings(cluster: Cluster) -> set[tuple[str, str]]:
    problems = cluster.wait_until_healthy().problems("warn")
    return {problem for problem in problems if problem[0] in {"node.policies", "node.pod_guard"}}


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    lab = make_lab(nodes=1, balancers=1, workers=1)
    set_variables(lab, cluster_network_policy=False, cluster_metrics_server=False, cluster_metrics_relay=False)
    return bootstrap(lab, tmp_path_factory.mktemp("kubeconfig"))


@pytest.fixture(scope="module")
def pods(cluster: Cluster) -> Pods:
    containers = [{"name": "pause", "image": PAUSE}]
    for name, node in PLACES.items():
        create(cluster, "Pod", name, {"nodeName": node, "containers": containers})
    # A Service whose endpoint is the VXLAN port of cp1.
    create(cluster, "Pod", "host", {"nodeName": "cp1", "containers": containers, "hostNetwork": True})
    port = {"protocol": "UDP", "port": 53, "targetPort": 8472, "nodePort": 30053}
    service = {"type": "NodePort", "clusterIP": "10.96.0.53", "selector": {"pod": "host"}, "ports": [port]}
    create(cluster, "Service", "host", service)
    wait_until(lambda: not cluster.try_kubectl("wait", "pods", "--all", "--for=condition=Ready")[0], 180)
    wait_until(lambda: all("8472" in text for text in cluster.on_each("nft list table kube-proxy", NODES).values()), 60)
    pods = {}
    for name, node in PLACES.items():
        address, uid = cluster.kubectl("get", "pod", name, "--output=jsonpath={.status.podIP} {.metadata.uid}").split()
        result = json.loads(cluster.lab.on(node, f"grep --no-filename {uid} /var/lib/cni/results/*-eth0"))
        enter = f"nsenter --net={result['result']['interfaces'][-1]['sandbox']}"
        output = f"--property=StandardOutput=file:/run/{name}.received"
        cluster.lab.on(node, f"systemd-run {output} {enter} python3 -c {shlex.quote(LISTEN)}")
        pods[name] = Pod(cluster, name, node, address, enter)
    wait_until(lambda: pods["sender"].reaches(pods["near"]) and pods["sender"].reaches(pods["far"]), 60)
    return pods


def forgeries_delivered(cluster: Cluster, pods: Pods) -> dict[str, bool]:
    """Send packets from `sender` with the address of `friend` along every path, and return which ones arrived."""
    sender, friend, near, far = (pods[name] for name in PLACES)
    macs = cluster.on_each("cat /sys/class/net/flannel.1/address", NODES)
    paths = {
        "own node": (cluster.lab.address("wk1"), 8472, near),
        "other node": (cluster.lab.address("cp1"), 8472, far),
        "other node through the overlay": (f"{far.address.rpartition('.')[0]}.0", 8472, far),
        "Service": ("10.96.0.53", 53, far),
        "NodePort of own node": (cluster.lab.address("wk1"), 30053, far),
        "NodePort of other node": (cluster.lab.address("cp1"), 30053, far),
        "raw to own node": (near.address, 0, near),
        "raw to other node": (far.address, 0, far),
    }
    markers = {name: secrets.token_bytes(8) for name in paths}
    for name, (address, port, victim) in paths.items():
        packet = udp_packet(friend.address, victim.address, 8472, markers[name])
        sender.send(address, port, vxlan_frame(macs[victim.node], packet) if port else packet)
    wait_until(lambda: friend.reaches(near) and friend.reaches(far), 30)  # the forged packets were sent earlier
    return {name: victim.received(markers[name]) for name, (_, _, victim) in paths.items()}


def test_forged_packets_are_dropped_without_network_policy(cluster: Cluster, pods: Pods) -> None:
    delivered = forgeries_delivered(cluster, pods)
    assert not any(delivered.values()), delivered
    assert not warnings(cluster)


def test_the_same_packets_arrive_without_the_guard(cluster: Cluster, pods: Pods) -> None:
    cluster.on_each(f"systemctl stop {GUARD}; nft flush table ip {GUARD}", NODES)
    # A node inherits this from the machine that runs the lab, and strict mode would stop the raw packets as well.
    cluster.on_each("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$file; done", NODES)
    delivered = forgeries_delivered(cluster, pods)
    assert all(delivered.values()), delivered
    assert warnings(cluster) == {("node.pod_guard", node) for node in NODES}


def test_policies_cannot_be_bypassed(cluster: Cluster, pods: Pods) -> None:
    set_variables(cluster.lab, cluster_network_policy=True)
    cluster.lab.cpkit("reconfigure", "--yes")  # also starts the guard again
    victims = {"matchExpressions": [{"key": "pod", "operator": "In", "values": ["near", "far"]}]}
    rule = {"from": [{"podSelector": {"matchLabels": {"pod": "friend"}}}], "ports": [{"protocol": "UDP", "port": 8472}]}
    create(cluster, "NetworkPolicy", "friends", {"podSelector": victims, "ingress": [rule]})
    wait_until(lambda: not pods["sender"].reaches(pods["near"]) and not pods["sender"].reaches(pods["far"]), 60)
    deny = {"podSelector": {"matchLabels": {"pod": "sender"}}, "policyTypes": ["Ingress", "Egress"]}
    create(cluster, "NetworkPolicy", "deny", deny)
    wait_until(lambda: not pods["sender"].reaches(pods["friend"]), 60)
    delivered = forgeries_delivered(cluster, pods)
    assert not any(delivered.values()), delivered
    assert not warnings(cluster)


def test_flushed_rules_come_back(cluster: Cluster, pods: Pods) -> None:
    tables = (GUARD, "cpkit-policy")
    before = [rules(cluster, table) for table in tables]
    for command in (f"flush table ip {GUARD}; flush table ip cpkit-policy", "flush ruleset"):
        cluster.lab.on("wk1", f"nft '{command}'")
        wait_until(lambda: [rules(cluster, table) for table in tables] == before, 30)
    wait_until(lambda: bool(rules(cluster, "kube-proxy") and rules(cluster, "flannel-ipv4")), 90)
    wait_until(lambda: pods["friend"].reaches(pods["far"]), 60)


def test_health_reports_an_oversized_policy(cluster: Cluster, pods: Pods) -> None:
    ingress = [{"ports": [{"port": number}]} for number in range(1, 12000)]
    create(cluster, "NetworkPolicy", "huge", {"podSelector": {"matchLabels": {"pod": "near"}}, "ingress": ingress})
    cluster.wait_for_health(lambda health: "default/huge" in health.text("node.policies", "wk1"), 90)
    assert pods["friend"].reaches(pods["near"])
    cluster.kubectl("delete", "networkpolicy", "huge")
    wait_until(lambda: not warnings(cluster), 60)


@pytest.mark.usefixtures("pods")
def test_health_notices_a_stalled_controller_and_systemd_restarts_it(cluster: Cluster) -> None:
    cluster.lab.on("wk1", "systemctl kill --signal=STOP cpkit-policy")
    cluster.wait_for_health(lambda health: "stalled" in health.text("node.policies", "wk1"), 90)
    wait_until(lambda: not warnings(cluster), 120)
    assert cluster.lab.on("wk1", "systemctl show --value --property=NRestarts cpkit-policy") == "1"


@pytest.mark.usefixtures("pods")
def test_a_node_boots_with_its_rules_while_the_api_is_down(cluster: Cluster) -> None:
    tables = (GUARD, "cpkit-policy")
    before = [rules(cluster, table) for table in tables]
    cluster.lab.on("lb1", "systemctl stop haproxy")
    cluster.lab.power_off("wk1")
    cluster.lab.node_command("start", "wk1")
    wait_until(lambda: cluster.lab.on("wk1", "systemctl is-active kubelet || true") != "inactive", 120)
    assert [rules(cluster, table) for table in tables] == before
    cluster.lab.on("lb1", "systemctl start haproxy")
    cluster.wait_until_healthy(180)


def test_reset_removes_the_rules(cluster: Cluster) -> None:
    cluster.lab.cpkit("reset", "--confirm", cluster.lab.name, "--no-backup")
    left = "nft list tables | grep cpkit; ls -d /etc/systemd/system/cpkit-p* /var/lib/cpkit-policy 2>/dev/null; true"
    assert cluster.on_each(left, NODES) == dict.fromkeys(NODES, "")
