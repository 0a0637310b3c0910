"""Break nodes, services and networks: the API stays available, health reports the fault, and the cluster recovers.

`make bench` measures how long a failover takes.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from http.client import HTTPSConnection
from random import Random

import pytest

from cpkit.inventory.load import load_inventory
from cpkit.snapshot.etcd import open_member
from tests.e2e.cluster import NOT_HEALTHY, UNKNOWN, Cluster, bootstrap, traffic, wait_until
from tests.e2e.lab import LabFactory, cpkit
from tests.e2e.load import connector, load, no_failed_requests, send_request
from tests.e2e.playbooks import run_playbook

pytestmark = pytest.mark.long(minutes=17)

REQUEST_TIMEOUT = 2.0  # seconds a request may take
CONFIGMAPS = "/api/v1/namespaces/kube-system/configmaps"
WRITERS = 6  # clients with a connection of their own, two to each API server
MIN_WRITES = 100  # acknowledged writes during a fault
NODE_TIMEOUT = 70.0  # seconds; the controller manager marks a silent Node as not ready after 50
IN_A_ROW = 12  # successful requests in a row on new connections, so that each server answers some


@pytest.fixture(scope="module")
def shared_cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    cluster = bootstrap(make_lab(nodes=3, balancers=2, addons=False), tmp_path_factory.mktemp("kubeconfig"))
    cluster.wait_until_healthy()
    return cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """The cluster, healthy again after a test."""
    yield shared_cluster
    machines = (*shared_cluster.control_plane, *shared_cluster.balancers)
    cpkit("lab", "start", *(f"{shared_cluster.lab.name}/{name}" for name in machines))
    cpkit("lab", "heal", shared_cluster.lab.name)
    shared_cluster.wait_until_healthy()


@pytest.fixture(scope="module")
def connect(shared_cluster: Cluster) -> Callable[[float], HTTPSConnection]:
    """Return a function that connects to the endpoint as an administrator, with a timeout."""
    new_connection = connector(shared_cluster.kubeconfig)

    def connect(timeout: float) -> HTTPSConnection:
        connection = new_connection()
        connection.timeout = timeout
        return connection

    return connect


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


def wait_until_all_succeed(request: Callable[[], str]) -> None:
    wait_until(lambda: not any(request() for _ in range(IN_A_ROW)), 60, lambda: "some requests still fail")


def test_the_api_stays_available_when_etcds_leader_loses_power(cluster: Cluster, read: Callable[[], str]) -> None:
    leader = cluster.health().leader
    cluster.lab.power_off(leader)
    # A DNS Pod on the node stays in the Service, without answering, until the node is marked as not ready.
    health = cluster.wait_for_health(
        lambda health: (
            ("lb.backends", leader) in health.problems("fail")
            and {node for check, node in health.problems("fail", "unknown") if check != "dns.answers"} <= {leader, ""}
            and health.voters == (3, 2)
        )
    )
    assert health.rc == NOT_HEALTHY
    assert ("node.reachable", leader) in health.problems("fail", "unknown")
    assert (health.report["etcd"]["quorum"], health.report["etcd"]["fault_tolerance"]) == (True, 0)
    wait_until_all_succeed(read)
    cluster.kubectl("create", "configmap", "written-without-one-node")


def test_health_reports_a_lost_quorum_and_the_cluster_recovers(
    cluster: Cluster, connect: Callable[[float], HTTPSConnection]
) -> None:
    cluster.kubectl("create", "configmap", "kept", "--from-literal=a=b")
    cluster.lab.power_off("cp1", "cp3")
    health = cluster.health()
    assert (health.rc, health.report["etcd"]["quorum"]) == (NOT_HEALTHY, False)
    assert {("node.reachable", "cp1"), ("node.reachable", "cp3")} <= health.problems("fail", "unknown")
    assert ("etcd.quorum", "") in health.problems("fail")
    # An API server answers from its cache without quorum.
    wait_until(lambda: send_request(connect(REQUEST_TIMEOUT), path=f"{CONFIGMAPS}?resourceVersion=0") == "", 30)
    cpkit("lab", "start", f"{cluster.lab.name}/cp1", f"{cluster.lab.name}/cp3")
    assert cluster.wait_until_healthy(120).voters == (3, 3)
    assert cluster.kubectl("get", "configmap", "kept", "-o", "jsonpath={.data.a}") == "b"


def test_the_vip_moves_when_its_load_balancer_loses_power(cluster: Cluster, read: Callable[[], str]) -> None:
    holder = cluster.vip_holder()
    assert holder in cluster.balancers, "exactly one has the VIP"
    (other,) = set(cluster.balancers) - {holder}
    cluster.lab.power_off(holder)
    wait_until(lambda: bool(cluster.lab.on(other, f"ip -o address show to {cluster.endpoint}")), 30)
    wait_until_all_succeed(read)
    health = cluster.health()
    assert health.rc in {NOT_HEALTHY, UNKNOWN}
    assert ("node.reachable", holder) in health.problems("fail", "unknown")
    cluster.lab.node_command("start", holder)
    cluster.wait_until_healthy()
    assert cluster.vip_holder() == other, "the VIP does not move back"


# Send VRRP advertisements with a higher priority than the load balancers' for 4 s, and more often than they do.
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
    holder = cluster.vip_holder()
    (peer,) = set(cluster.balancers) - {holder}

    def yields_to(sender: str) -> bool:
        count = "journalctl --unit keepalived --output cat | grep --count 'Entering BACKUP' || true"
        before = cluster.lab.on(holder, count)
        addresses = f"{cluster.lab.address(sender)} {cluster.lab.address(holder)} {cluster.endpoint}"
        cluster.on_each(f"python3 -c '{ADVERTISE}' {addresses}", [sender])
        return cluster.lab.on(holder, count) != before

    assert not yields_to("cp1")
    assert yields_to(peer), "the same packets are accepted from the other load balancer"


@pytest.mark.parametrize("units", [("haproxy", "keepalived"), ("kube-apiserver", "etcd")], ids=["lb", "control plane"])
def test_a_killed_service_is_restarted(cluster: Cluster, read: Callable[[], str], units: tuple[str, str]) -> None:
    for unit in units:
        node = cluster.vip_holder() if "haproxy" in units else "cp2"
        before = restarts(cluster, unit, node)
        kill(cluster, unit, node)
        wait_until(lambda: restarts(cluster, unit, node) == before + 1, 30)  # noqa: B023
        cluster.wait_until_healthy()
        wait_until_all_succeed(read)
    assert cluster.vip_holder() in cluster.balancers, "exactly one has the VIP"


def test_a_partitioned_node_is_reported_although_ssh_works(cluster: Cluster, read: Callable[[], str]) -> None:
    partition(cluster, "cp3")
    # If it was the leader, the others first elect a new one.
    health = cluster.wait_for_health(
        lambda health: (
            {("etcd.members", "cp3"), ("node.peers", "cp3")} <= health.problems("fail")
            and health.report["etcd"]["quorum"] is True
        )
    )
    assert health.rc == NOT_HEALTHY
    assert ("node.reachable", "cp3") not in health.problems("fail", "unknown")
    wait_until_all_succeed(read)


def partition(cluster: Cluster, name: str, *others: str) -> None:
    """Partition a node from some of the others, or from all."""
    words = [word for other in others for word in ("--from", other)]
    cpkit("lab", "partition", f"{cluster.lab.name}/{name}", *words)


def freeze_etcd(cluster: Cluster, name: str) -> None:
    cluster.on_each("systemctl kill --signal=STOP etcd", [name])


def follower(cluster: Cluster) -> str:
    leader = cluster.health().leader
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
        finally:
            cluster.on_each("systemctl kill --signal=CONT etcd", [name])
            cpkit("lab", "heal", cluster.lab.name)


def test_an_api_server_that_cannot_reach_etcd_gets_no_requests(cluster: Cluster, read: Callable[[], str]) -> None:
    name = follower(cluster)
    # The load balancers still reach its API server, whose etcd has no quorum.
    partition(cluster, name, *(other for other in cluster.control_plane if other != name))
    wait_until(lambda: read() != "", 20, lambda: "no request failed")
    wait_until_all_succeed(read)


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
        cluster.on_each("systemctl restart kubelet", ["cp2"])  # registers a new Node object, without a Pod CIDR
        wait_until(lambda: cluster.try_kubectl("get", "node", "cp2")[0] == 0, 60)
        cluster.on_each("systemctl start --no-block flannel", ["cp2"])
        waits = "journalctl --unit flannel --lines 1 --output cat | grep -c podCIDR || true"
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
    assert health.voters == (3, 3)
    assert not {check for check, _ in health.problems("fail", "unknown") if check.startswith("etcd.")}


def test_a_leadership_transfer_loses_no_write(cluster: Cluster) -> None:
    first = cluster.health().leader
    others = [name for name in cluster.control_plane if name != first]
    with load(cluster.kubeconfig) as clients:
        for node in (*others, first, *others):
            cluster.lab.cpkit("etcd", "move-leader", node)
    assert sum(clients.written.values())
    assert clients.lost_writes() == {}
    assert cluster.health().leader == others[-1]


def test_defragmenting_and_restarting_a_member_fail_no_request(cluster: Cluster) -> None:
    node = follower(cluster)
    starts = cluster.unit_starts()
    with no_failed_requests(cluster.kubeconfig) as clients:
        assert len(cluster.lab.json("etcd", "defrag", "--only", node, "--force", "--yes")["done"]) == 1
        played = run_playbook(cluster.lab.inventory, "restart.yml", "--limit", node)
    assert played.code == 0, played.output
    assert not clients.errors, clients.errors[:5]
    assert {name for name, started in cluster.unit_starts().items() if started != starts[name]} == {node}


START_TIMEOUT = 30  # seconds; shortens the 120 s of etcd.service
COPIED_MB = 40  # takes about twice as long
SLOW_PEERS = """nft -f - <<END
add table inet slow
add chain inet slow in { type filter hook input priority -10; }
add rule inet slow in tcp dport 2380 meta length > 1000 limit rate over 700 kbytes/second burst 100 kbytes drop
END"""


def test_a_member_without_its_data_stays_down_and_rejoins_over_a_slow_link(cluster: Cluster) -> None:
    lab, node = cluster.lab, follower(cluster)
    with open_member(load_inventory(lab.inventory).control_plane[0], timeout=30) as client:
        for number in range(COPIED_MB):
            client.etcd3.put(f"/padding/{number}", Random(number).randbytes(1_000_000))
    lab.on(node, "systemctl stop etcd && rm -r /var/lib/etcd/member")
    before = restarts(cluster, "etcd", node)
    lab.on(node, "systemctl start --no-block etcd")
    served = "curl --silent --max-time 1 http://127.0.0.1:2381/health || true"
    wait_until(lambda: restarts(cluster, "etcd", node) > before + 1 or lab.on(node, served) != "", 30)
    health = cluster.health()
    assert {name for check, name in health.problems("fail") if check == "etcd.members"} == {node}
    assert health.host(node)["etcd_data"] is False, "it has not formed a cluster of its own"
    assert health.voters == (3, 2)

    drop_in = "/run/systemd/system/etcd.service.d"
    settings = f"[Unit]\nJobRunningTimeoutSec={START_TIMEOUT}"
    lab.on(
        node,
        f"systemctl stop etcd; mkdir -p {drop_in}; echo '{settings}' >{drop_in}/test.conf; systemctl daemon-reload",
    )
    lab.on(node, SLOW_PEERS)
    try:
        lab.cpkit("node", "replace", node, "--yes")
    finally:
        lab.on(node, f"nft delete table inet slow; rm -r {drop_in}; systemctl daemon-reload")
    assert cluster.wait_until_healthy().voters == (3, 3)
    shown = lab.on(node, "systemctl show etcd -p ExecMainStartTimestampMonotonic,ActiveEnterTimestampMonotonic")
    microseconds = [int(line.partition("=")[2]) for line in shown.splitlines()]
    assert max(microseconds) - min(microseconds) > START_TIMEOUT * 1e6, "one process outlived the start job"
    assert lab.on(node, "systemctl show etcd --property TimeoutStartUSec --value") == "infinity"
