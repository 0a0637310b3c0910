"""Scale the control plane from 1 to 3, 5 and 3 nodes under load, replace a node, and reset. The tests run in order."""

from contextlib import contextmanager

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.collect import collect
from tests.e2e.background import kill_at
from tests.e2e.cluster import HEALTHY, NOT_HEALTHY, bootstrap, no_lost_writes, wait_until
from tests.e2e.journal import steps
from tests.e2e.lab import with_variables
from tests.e2e.load import no_failed_requests

pytestmark = pytest.mark.long(minutes=19)

MACHINES = {"cp1": "cp1", "cp2": "sp1", "cp3": "sp2", "cp4": "sp3", "cp5": "sp4"}  # node -> the lab's machine


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    return bootstrap(make_lab(nodes=1, balancers=2, spare=4, addons=False), tmp_path_factory.mktemp("kubeconfig"))


def new_nodes(lab, *names):
    return [f"{name}={lab.address(MACHINES[name])}" for name in names]


def members(lab):
    """Return whether each etcd member is a voter, by the lab's machine."""
    rows = collect(load_inventory(lab.inventory), deadline=15).etcd.members
    machines = {lab.address(machine): machine for machine in MACHINES.values()}
    voters = {machines[row.hosts[0]]: not row.learner for row in rows}
    assert len(voters) == len(rows), f"a member was added twice: {rows}"
    return voters


def membership_changed_for(node):
    """The first step for a single node changes etcd's membership: it adds a learner, or removes a lost member."""
    return lambda events: any((step.nodes, step.outcome) == ([node], "done") for step in steps(events))


@contextmanager
def without_failures(cluster):
    with no_lost_writes(cluster) as writes, no_failed_requests(cluster.kubeconfig):
        yield
    assert writes.failed == 0, writes


def assert_consists_of(cluster, *names):
    assert cluster.control_plane == names
    assert cluster.kubectl("get", "nodes", "-o", "name").split() == [f"node/{name}" for name in names]
    health = cluster.wait_until_healthy()
    assert health.voters == (len(names), len(names))
    assert health.report["etcd"]["fault_tolerance"] == len(names) // 2
    assert not {check for check, _ in health.problems("warn")} & {"api.flags", "etcd.members"}


def test_one_node_becomes_three_although_the_run_is_killed_twice(cluster):
    lab, hosts = cluster.lab, cluster.lab.inventory / "hosts.yml"
    before, words = hosts.read_text().splitlines(), ("node", "add", *new_nodes(lab, "cp2", "cp3"), "--yes")
    with without_failures(cluster):
        kill_at(lab, membership_changed_for("cp2"), *words)
        assert members(lab) == {"cp1": True, "sp1": False}
        kill_at(lab, membership_changed_for("cp3"), *words)
        assert members(lab) == {"cp1": True, "sp1": True, "sp2": False}
        lab.cpkit(*words)
    assert lab.report("node-add")["availability"]["failed"] == 0
    assert_consists_of(cluster, "cp1", "cp2", "cp3")
    added = [line for line in hosts.read_text().splitlines() if line not in before]
    assert added == [f"        {name}: {{ansible_host: {lab.address(MACHINES[name])}}}" for name in ("cp2", "cp3")]


def test_changes_that_would_lose_quorum_or_need_an_upgrade_first_are_refused(cluster):
    lab, hosts = cluster.lab, cluster.lab.inventory / "hosts.yml"
    before = cluster.unit_starts(), hosts.read_text(), members(lab)
    lab.cpkit("node", "remove", "cp2", "cp3", "--yes", code=Exit.REFUSED)
    lab.cpkit("node", "remove", "cp2", "cp3", "--allow-degraded", "--yes", code=Exit.REFUSED)
    lab.cpkit("node", "replace", "cp2", "--address", lab.address("sp3"), "--yes", code=Exit.REFUSED)  # cp2 is running
    with with_variables(lab, cluster_kubernetes_version="1.35.4"):
        refused = lab.cpkit("node", "add", *new_nodes(lab, "cp4"), "--yes", code=Exit.REFUSED)
    assert "cpkit upgrade rolling" in refused.stderr
    assert (cluster.unit_starts(), hosts.read_text(), members(lab)) == before


def test_three_nodes_become_five_without_a_failed_request(cluster):
    with without_failures(cluster):
        cluster.lab.cpkit("node", "add", *new_nodes(cluster.lab, "cp4", "cp5"), "--yes")
    assert_consists_of(cluster, *MACHINES)
    health = cluster.wait_until_healthy()
    assert ("lb.backends", "cp5") in health.problems("ok")
    assert all(health.host(balancer)["servers"].keys() == MACHINES.keys() for balancer in cluster.balancers)


def test_five_nodes_accept_writes_with_two_powered_off(cluster):
    leader = cluster.health().leader
    lost = [leader, next(node for node in MACHINES if node != leader)]
    cluster.lab.power_off(*(MACHINES[node] for node in lost))
    down = {("lb.backends", node) for node in lost}
    health = cluster.wait_for_health(lambda health: health.voters == (5, 3) and down <= health.problems("fail"), 60)
    assert (health.rc, health.report["etcd"]["fault_tolerance"]) == (NOT_HEALTHY, 0)
    assert {("node.reachable", node) for node in lost} <= health.problems("fail", "unknown")
    cluster.kubectl("create", "configmap", "written-by-three", "--from-literal=a=b")
    for node in lost:
        cluster.lab.node_command("start", MACHINES[node])
    assert cluster.wait_until_healthy(120).voters == (5, 5)
    assert cluster.kubectl("get", "configmap", "written-by-three", "-o", "jsonpath={.data.a}") == "b"


def test_five_nodes_become_three_and_the_files_of_removed_ones_are_moved_aside(cluster):
    lab, certificate = cluster.lab, "/etc/kubernetes/pki/apiserver.crt"
    lab.cpkit("etcd", "move-leader", "cp5")
    checksum = lab.on("sp3", f"sha256sum < {certificate}")
    with without_failures(cluster):
        lab.cpkit("node", "remove", "cp5", "cp4", "--yes")
    assert_consists_of(cluster, "cp1", "cp2", "cp3")
    for machine in ("sp3", "sp4"):
        states = lab.on(machine, "systemctl is-active etcd kube-apiserver kubelet kube-proxy flannel; true")
        assert states.split() == ["inactive"] * 5
        assert lab.on(machine, "ls -d /etc/kubernetes /etc/cpkit /var/lib/etcd 2>/dev/null; true") == ""
    assert lab.on("sp3", f"cat /var/lib/cpkit/aside/*{certificate} | sha256sum") == checksum
    assert lab.on("sp3", "ls /var/lib/cpkit/aside/*/var/lib/etcd") == "member"


def test_a_powered_off_machine_is_replaced_and_serves_nothing_when_it_returns(cluster):
    lab, words = cluster.lab, ("node", "replace", "cp2", "--address", cluster.lab.address("sp3"), "--yes")
    lab.power_off("sp1")
    # Requests can still be sent to cp2 until the load balancers notice that it is down.
    cluster.wait_for_health(lambda health: ("lb.backends", "cp2") in health.problems("fail"))
    with without_failures(cluster):
        kill_at(lab, membership_changed_for("cp2"), *words)
        assert members(lab) == {"cp1": True, "sp2": True}
        lab.cpkit(*words)
    assert members(lab) == {"cp1": True, "sp2": True, "sp3": True}
    assert_consists_of(cluster, "cp1", "cp2", "cp3")
    cluster.assert_bootstrap_changes_nothing()

    lab.node_command("start", "sp1")
    removed = "journalctl --boot --unit etcd --grep 'removed from the cluster' --lines 1 --quiet || true"
    wait_until(lambda: lab.on("sp1", removed) != "", 60)
    assert lab.on("sp1", "curl --silent --insecure --max-time 5 https://127.0.0.1:6443/readyz || true") != "ok"
    cluster.wait_until_healthy()
    address = "jsonpath={.status.addresses[?(@.type=='InternalIP')].address}"
    assert cluster.kubectl("get", "node", "cp2", "-o", address) == lab.address("sp3")


def test_a_reset_needs_the_clusters_name_and_leaves_machines_that_pass_preflight(cluster):
    lab = cluster.lab
    lab.cpkit("reset", "--confirm", "another", "--no-backup", code=Exit.USAGE)
    assert "--no-backup" in lab.cpkit("reset", "--confirm", lab.name, code=Exit.REFUSED).stderr
    assert cluster.health().rc == HEALTHY
    lab.cpkit("reset", "--confirm", lab.name, "--no-backup")
    assert set(cluster.on_each("pidof etcd kube-apiserver kubelet; true").values()) == {""}
    lab.cpkit("preflight")
