"""Break nodes, services and networks: disruptions are short, health reports them, and the cluster recovers."""

import base64
import itertools
import json
import os
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from tests.e2e.cluster import NOT_HEALTHY, UNKNOWN, Cluster, Traffic, bootstrap, traffic, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.load import load, send_request

pytestmark = pytest.mark.long(minutes=22)

MAX_GAP = 4.0  # seconds in which no client got an answer through the endpoint
# Failed requests, of one every 0.1 s on a new connection. A client of a silent server waits for a timeout: up to 3 s
# behind the load balancer, and up to 10 s if an API server waits for a silent member of etcd.
MAX_FAILED = 15
REQUEST_TIMEOUT = 2.0  # seconds a request may take
PLAYBOOKS = Path(__file__).parents[2] / "playbooks"
CONFIGMAPS = "/api/v1/namespaces/kube-system/configmaps"
WRITERS = 6  # clients with a connection of their own, two to each API server
MIN_WRITES = 100  # acknowledged writes during a fault
MAX_WRITE_GAP = 2.0  # seconds; on an idle machine a write takes 0.05
NODE_TIMEOUT = 70.0  # seconds; the controller manager marks a silent Node as not ready after 50
COPIED = 105_000  # kB that a new member gets, in more than two minutes
IN_A_ROW = 12  # successful requests in a row on new connections, so that each server answers some


@pytest.fixture(scope="module")
def shared_cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    cluster = bootstrap(make_lab(nodes=3, balancers=2), tmp_path_factory.mktemp("kubeconfig"))
    cluster.wait_until_healthy()
    return cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """The cluster, healthy again after a test."""
    yield shared_cluster
    machines = (*shared_cluster.control_plane, *shared_cluster.balancers)
    for words in (
        ("start", *(f"{shared_cluster.lab.name}/{name}" for name in machines)),
        ("heal", shared_cluster.lab.name),
    ):
        done = run_cpkit("lab", *words)
        assert done.returncode == 0, done.stderr
    shared_cluster.wait_until_healthy()


@pytest.fixture(scope="module")
def connect(shared_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Callable[[float], HTTPSConnection]:
    """Return a function that connects to the endpoint as an administrator, with a timeout."""
    config = json.loads(shared_cluster.kubectl("config", "view", "--raw", "-o", "json"))
    user, server = config["users"][0]["user"], config["clusters"][0]["cluster"]
    identity = tmp_path_factory.mktemp("identity") / "admin.pem"
    identity.touch(mode=0o600)
    parts = (user["client-certificate-data"], user["client-key-data"])
    identity.write_bytes(b"".join(base64.b64decode(part) for part in parts))
    context = ssl.create_default_context(cadata=base64.b64decode(server["certificate-authority-data"]).decode())
    context.load_cert_chain(identity)
    return lambda timeout: HTTPSConnection(shared_cluster.endpoint, 6443, timeout=timeout, context=context)


@pytest.fixture(scope="module")
def read(connect: Callable[[float], HTTPSConnection]) -> Callable[[], str]:
    """Return a function that reads on a new connection, which takes a quorum of etcd."""

    def read() -> str:
        connection = connect(REQUEST_TIMEOUT)
        try:
            return send_request(connection, path=f"{CONFIGMAPS}/extension-apiserver-authentication")
        finally:
            connection.close()

    return read


@pytest.fixture(scope="module")
def write(shared_cluster: Cluster, connect: Callable[[float], HTTPSConnection]) -> Callable[[], str]:
    """Return a function that writes on a connection per thread, with a long timeout as most clients have."""
    shared_cluster.kubectl("create", "configmap", "written", "-n", "kube-system")
    numbers, thread = itertools.count(), threading.local()

    def write() -> str:
        if not hasattr(thread, "connection"):
            thread.connection = connect(60.0)
        return send_request(
            thread.connection, "PATCH", f"{CONFIGMAPS}/written", {"data": {"number": str(next(numbers))}}
        )

    return write


def kill(cluster: Cluster, unit: str, name: str) -> None:
    """Kill all processes of a unit."""
    cluster.on_each(f"systemctl kill --signal=KILL {unit}", [name])


def restarts(cluster: Cluster, unit: str, name: str) -> int:
    return int(cluster.on_each(f"systemctl show --property NRestarts --value {unit}", [name])[name])


def check_disruption(clients: Traffic) -> None:
    assert clients.failed <= MAX_FAILED, clients
    assert clients.longest_gap <= MAX_GAP, clients


def test_the_api_stays_available_when_etcds_leader_loses_power(cluster: Cluster, read: Callable[[], str]) -> None:
    leader = str(cluster.health().report["etcd"]["leader"])
    with traffic(read) as clients:
        cluster.lab.power_off(leader)
        # Both load balancers report its API server as down, and the others elect a leader.
        # A DNS Pod on the node stays in the Service, without answering, until the Node is marked as not ready.
        health = cluster.wait_for_health(
            lambda health: (
                ("lb.backends", leader) in health.problems("fail")
                and {node for check, node in health.problems("fail", "unknown") if check != "dns.answers"}
                <= {leader, ""}
                and health.summary.startswith("3 voters, 2 healthy: tolerates no failure")
            )
        )
        cluster.kubectl("create", "configmap", "written-without-one-node", "-n", "default")
    check_disruption(clients)
    assert health.rc == NOT_HEALTHY
    assert health.report["seconds"] <= 6, "health does not wait for a silent node"
    assert ("node.reachable", leader) in health.problems("fail", "unknown")
    assert leader in health.summary
    assert health.report["etcd"]["quorum"] is True


def test_health_reports_a_lost_quorum_in_time_and_the_cluster_recovers(
    cluster: Cluster, connect: Callable[[float], HTTPSConnection]
) -> None:
    cluster.kubectl("create", "configmap", "kept", "-n", "default", "--from-literal=a=b")
    cluster.lab.power_off("cp1", "cp3")
    health = cluster.health()
    assert health.report["seconds"] <= 6, "health does not wait for silent nodes"
    assert health.rc == NOT_HEALTHY
    assert health.summary.startswith("no quorum: 3 voters, ")
    assert health.report["etcd"]["quorum"] is False
    assert {("node.reachable", "cp1"), ("node.reachable", "cp3")} <= health.problems("fail", "unknown")
    assert ("etcd.quorum", "") in health.problems("fail")
    # An API server answers from its cache without a quorum.
    wait_until(lambda: send_request(connect(REQUEST_TIMEOUT), path=f"{CONFIGMAPS}?resourceVersion=0") == "", 10)
    done = run_cpkit("lab", "start", f"{cluster.lab.name}/cp1", f"{cluster.lab.name}/cp3")
    assert done.returncode == 0, done.stderr
    assert cluster.wait_until_healthy().summary.startswith("3 voters, 3 healthy: tolerates 1 failure")
    assert cluster.kubectl("get", "configmap", "kept", "-n", "default", "-o", "jsonpath={.data.a}") == "b"


def test_the_vip_moves_when_its_load_balancer_loses_power(cluster: Cluster, read: Callable[[], str]) -> None:
    holder = cluster.vip_holder()
    (other,) = set(cluster.balancers) - {holder}
    assert holder in cluster.balancers, "exactly one has the VIP"

    def moved() -> bool:
        return bool(cluster.on_each(f"ip -o address show to {cluster.endpoint}", [other])[other])

    with traffic(read) as clients:
        cluster.lab.power_off(holder)
        wait_until(moved, 10)
        health = cluster.health()
    check_disruption(clients)
    assert health.rc in {NOT_HEALTHY, UNKNOWN}, "one silent load balancer is unknown"
    assert ("node.reachable", holder) in health.problems("fail", "unknown")
    run_cpkit("lab", "start", f"{cluster.lab.name}/{holder}")
    cluster.wait_until_healthy()
    assert cluster.vip_holder() == other, "the VIP does not move back without need"


# For 4 s, say as a router of higher priority that the VIP is here: more often than the balancers do.
ADVERTISE = """
import socket, struct, sys, time
source, target, vip = map(socket.inet_aton, sys.argv[1:])
fields = [0x31, 51, 200, 1, 30, 0, vip]
pseudo = source + target + struct.pack(">HH", 112, 12)
total = sum(struct.unpack(">12H", pseudo + struct.pack(">BBBBHH4s", *fields)))
fields[5] = 0xFFFF - (total % 0xFFFF)
with socket.socket(socket.AF_INET, socket.SOCK_RAW, 112) as sender:
    sender.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 255)
    for _ in range(40):
        sender.sendto(struct.pack(">BBBBHH4s", *fields), (sys.argv[2], 0))
        time.sleep(0.1)
"""


def test_only_a_load_balancer_can_take_the_vip(cluster: Cluster) -> None:
    def states() -> dict[str, str]:
        return cluster.on_each("journalctl --unit keepalived --output cat | grep Entering", cluster.balancers)

    before, lab = states(), cluster.lab
    addresses = f"{lab.address('cp1')} {lab.address(cluster.vip_holder())} {cluster.endpoint}"
    cluster.on_each(f"python3 -c '{ADVERTISE}' {addresses}", ["cp1"])
    assert states() == before


@pytest.mark.parametrize("unit", ["haproxy", "keepalived"])
def test_a_killed_service_on_the_load_balancer_with_the_vip_recovers(
    cluster: Cluster, read: Callable[[], str], unit: str
) -> None:
    holder = cluster.vip_holder()
    before = restarts(cluster, unit, holder)
    with traffic(read) as clients:
        kill(cluster, unit, holder)
        wait_until(lambda: restarts(cluster, unit, holder) == before + 1, 10)
        cluster.wait_until_healthy()
    check_disruption(clients)
    assert cluster.vip_holder() in cluster.balancers, "exactly one has the VIP"


@pytest.mark.parametrize("unit", ["kube-apiserver", "etcd"])
def test_a_killed_service_on_a_node_recovers(cluster: Cluster, read: Callable[[], str], unit: str) -> None:
    before = restarts(cluster, unit, "cp2")
    with traffic(read) as clients:
        kill(cluster, unit, "cp2")
        wait_until(lambda: restarts(cluster, unit, "cp2") == before + 1, 10)
        cluster.wait_until_healthy()
    check_disruption(clients)


def test_a_partitioned_node_is_named_although_it_answers_ssh(cluster: Cluster, read: Callable[[], str]) -> None:
    with traffic(read) as clients:
        partition(cluster, "cp3")
        # If it was the leader, the others first elect another.
        health = cluster.wait_for_health(
            lambda health: (
                {("etcd.members", "cp3"), ("node.peers", "cp3")} <= health.problems("fail")
                and health.report["etcd"]["quorum"] is True
            )
        )
    check_disruption(clients)
    assert health.rc == NOT_HEALTHY
    assert ("node.reachable", "cp3") not in health.problems("fail", "unknown"), "it accepts SSH"
    assert "cp3" in health.summary


def partition(cluster: Cluster, name: str, *others: str) -> None:
    """Partition a node from some of the others, or from all."""
    words = [word for other in others for word in ("--from", other)]
    done = run_cpkit("lab", "partition", f"{cluster.lab.name}/{name}", *words)
    assert done.returncode == 0, done.stderr


def freeze_etcd(cluster: Cluster, name: str) -> None:
    cluster.on_each("systemctl kill --signal=STOP etcd", [name])


def follower(cluster: Cluster) -> str:
    leader = cluster.health().report["etcd"]["leader"]
    return next(name for name in cluster.control_plane if name != leader)


@pytest.mark.parametrize("silence", [freeze_etcd, partition])
def test_a_frozen_or_partitioned_follower_blocks_no_writes(
    cluster: Cluster, write: Callable[[], str], silence: Callable[[Cluster, str], None]
) -> None:
    name = follower(cluster)
    with traffic(write, WRITERS) as clients:
        wait_until(lambda: clients.answered >= MIN_WRITES, 60, lambda: str(clients))
        silence(cluster, name)
        before = clients.answered
        try:
            wait_until(lambda: clients.answered >= before + MIN_WRITES, 120, lambda: str(clients))
            # Read it now: when the other clients have stopped, those that wait for the silent node cause gaps.
            longest_gap = clients.longest_gap
        finally:
            cluster.on_each("systemctl kill --signal=CONT etcd", [name])
            run_cpkit("lab", "heal", cluster.lab.name)
    print(longest_gap, clients)  # noqa: T201 - a measurement
    assert longest_gap < MAX_WRITE_GAP, clients


def test_an_api_server_that_cannot_reach_etcd_gets_no_requests(cluster: Cluster, read: Callable[[], str]) -> None:
    name = follower(cluster)
    succeeded = 0

    def all_succeed() -> bool:
        nonlocal succeeded
        succeeded = 0 if read() else succeeded + 1
        return succeeded == IN_A_ROW

    # The load balancers still reach its API server, whose etcd has no quorum.
    partition(cluster, name, *(other for other in cluster.control_plane if other != name))
    wait_until(lambda: read() != "", 20, lambda: "no request failed")
    print(wait_until(all_succeed, 20, lambda: "some requests still fail"))  # noqa: T201 - a measurement


def test_nodes_stay_ready_while_the_api_server_of_their_kubelets_has_lost_its_etcd(cluster: Cluster) -> None:
    clients = cluster.on_each("ss --no-header --tcp state established 'sport = :6443' | wc --lines")
    busiest = max(clients, key=lambda name: int(clients[name]))
    cluster.on_each("systemctl stop etcd", [busiest])
    end = time.monotonic() + NODE_TIMEOUT
    try:
        while time.monotonic() < end:
            listed = cluster.kubectl("get", "nodes", "--no-headers").splitlines()
            assert {line.split()[1] for line in listed} == {"Ready"}, f"{busiest} has lost its etcd"
            time.sleep(1)
    finally:
        cluster.on_each("systemctl start --no-block etcd", [busiest])


def test_the_pod_network_of_a_new_node_waits_until_a_controller_manager_is_elected(cluster: Cluster) -> None:
    before = restarts(cluster, "flannel", "cp2")
    state = "systemctl show --property ActiveState --value flannel"
    cluster.on_each("systemctl stop kube-controller-manager")
    try:
        cluster.on_each("systemctl stop flannel", ["cp2"])
        cluster.kubectl("delete", "node", "cp2")
        cluster.on_each("systemctl restart kubelet", ["cp2"])  # the Node is new, and has no addresses for its Pods
        wait_until(lambda: cluster.try_kubectl("get", "node", "cp2")[0] == 0, 60)
        cluster.on_each("systemctl start --no-block flannel", ["cp2"])
        waits = "journalctl --unit flannel --lines 1 --output cat | grep -c 'cp2 has no podCIDR yet' || true"
        wait_until(lambda: cluster.on_each(waits, ["cp2"])["cp2"] == "1", 30)
    finally:
        cluster.on_each("systemctl start kube-controller-manager")
    wait_until(lambda: cluster.on_each(state, ["cp2"])["cp2"] == "active", 60)
    assert restarts(cluster, "flannel", "cp2") == before, "its first start has succeeded"


def test_health_reports_etcd_while_no_api_server_runs(cluster: Cluster) -> None:
    cluster.on_each("systemctl stop kube-apiserver", timeout=60)
    try:
        health = cluster.health()
    finally:
        cluster.on_each("systemctl start --no-block kube-apiserver")
    assert health.rc == NOT_HEALTHY
    down = {("api.ready", name) for name in cluster.control_plane} | {("api.endpoint", "")}
    assert down <= health.problems("fail")
    assert health.summary.startswith("3 voters, 3 healthy: tolerates 1 failure")
    assert not {check for check, _ in health.problems("fail", "unknown") if check.startswith("etcd.")}


def test_a_leadership_transfer_loses_no_write(cluster: Cluster) -> None:
    first = str(cluster.health().report["etcd"]["leader"])
    others = [name for name in cluster.control_plane if name != first]
    with load(cluster.kubeconfig) as clients:
        for to in (*others, first, *others):
            done = run_cpkit("etcd", "move-leader", to, "-i", cluster.lab.name)
            assert done.returncode == 0, done.stderr
            assert to in done.stdout
    print(clients)  # noqa: T201 - a measurement
    assert clients.lost_writes() == {}
    assert cluster.health().report["etcd"]["leader"] == others[-1]


def defragment(cluster: Cluster, name: str) -> "subprocess.CompletedProcess[str]":
    return run_cpkit("etcd", "defrag", "-i", cluster.lab.name, "--only", name, "--force", "--yes")


def restart(cluster: Cluster, name: str) -> "subprocess.CompletedProcess[str]":
    program = Path(sys.executable).with_name("ansible-playbook")
    command = [str(program), "-i", str(cluster.lab.inventory), str(PLAYBOOKS / "restart.yml"), "--limit", name]
    environment = os.environ | {"ANSIBLE_CONFIG": str(PLAYBOOKS / "ansible.cfg")}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)


@pytest.mark.parametrize("step", [defragment, restart])
def test_stopping_etcd_on_one_node_fails_no_request(
    cluster: Cluster, step: "Callable[[Cluster, str], subprocess.CompletedProcess[str]]"
) -> None:
    name = follower(cluster)
    with load(cluster.kubeconfig) as clients:
        done = step(cluster, name)
    print(clients)  # noqa: T201 - a measurement
    assert done.returncode == 0, done.stdout + done.stderr
    assert not clients.errors, (str(clients), clients.errors[:5])
    assert not clients.lost_writes()


def test_a_member_without_its_data_does_not_form_its_own_cluster(cluster: Cluster) -> None:
    name = follower(cluster)
    cluster.on_each("systemctl stop etcd && mv /var/lib/etcd/member /var/lib/etcd/lost", [name], timeout=60)
    before = restarts(cluster, "etcd", name)
    cluster.on_each("systemctl start --no-block etcd", [name])
    try:
        served = "curl --silent --max-time 1 http://127.0.0.1:2381/health || true"
        wait_until(
            lambda: restarts(cluster, "etcd", name) > before + 1 or cluster.on_each(served, [name])[name] != "", 30
        )
        health = cluster.health()
    finally:
        cluster.on_each(
            "systemctl stop etcd; cd /var/lib/etcd && rm -rf member && mv lost member && systemctl start etcd",
            [name],
            timeout=60,
        )
    assert {node for check, node in health.problems("fail") if check == "etcd.members"} == {name}
    assert health.text("etcd.members", name).startswith("etcd's data is gone")
    assert health.summary.startswith("3 voters, 2 healthy")


# What other members send arrives at 700 kB a second.
SLOW = """nft -f - <<END
add table inet slow
add chain inet slow in { type filter hook input priority -10; }
add rule inet slow in tcp dport 2380 meta length > 1000 limit rate over 700 kbytes/second burst 100 kbytes drop
END"""


def test_a_member_that_copies_for_minutes_joins(cluster: Cluster, tmp_path: Path) -> None:
    name = follower(cluster)
    for number in range(COPIED // 700):
        (tmp_path / f"large-{number:03}").write_bytes(os.urandom(700_000))
    cluster.kubectl("create", "namespace", "large")
    for file in sorted(tmp_path.iterdir()):
        cluster.kubectl("create", "configmap", file.name, "--namespace=large", f"--from-file=data={file}")
    cluster.on_each(f"{SLOW}\nsystemctl stop etcd; rm -rf /var/lib/etcd/member", [name], timeout=60)
    began = time.monotonic()
    try:
        done = run_cpkit("node", "replace", "-i", cluster.lab.name, name, "--yes", timeout=TIMEOUT)
    finally:
        seconds = time.monotonic() - began
        cluster.on_each("nft delete table inet slow", [name])
        cluster.kubectl("delete", "namespace", "large", "--wait=false")
    assert done.returncode == 0, done.stdout + done.stderr
    assert seconds > COPIED / 700, "systemd would have ended it after 120 s"
    assert restarts(cluster, "etcd", name) == 0
