"""Upgrade a cluster through a kill and a full disk, then roll it back through a power cut. The tests run in order."""

import json

import pytest

from cpkit.binaries.fetch import ensure
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.versions import Version
from tests.e2e.background import in_background
from tests.e2e.cluster import bootstrap, no_lost_writes
from tests.e2e.journal import Role, assert_changed_in_order, events_of, turns
from tests.e2e.lab import with_variables
from tests.e2e.upgrades import (
    ETCD,
    FROM,
    OLD_ETCD,
    TO,
    UNATTENDED,
    assert_versions,
    emulated_minors,
    nodes_where,
    versions,
)

pytestmark = pytest.mark.long(minutes=16)

TARGET = ("--to", TO, "--etcd-version", ETCD)
UPGRADE = ("upgrade", "rolling", *TARGET, "--rollback-safe", *UNATTENDED)
ROLLBACK = ("upgrade", "rollback", *UNATTENDED)
FILL_DISK = (
    "mkdir -p /var/lib/cpkit && mount -t tmpfs -o size=4k tmpfs /var/lib/cpkit "
    "&& head -c 4096 /dev/zero > /var/lib/cpkit/full"
)


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    ensure(Version.parse(TO), Version.parse(ETCD))
    return bootstrap(make_lab(nodes=3, balancers=1, spare=1, addons=False), tmp_path_factory.mktemp("kubeconfig"))


def test_the_plan_lists_every_step_and_changes_nothing(cluster):
    starts = cluster.unit_starts()
    plan = cluster.lab.json("upgrade", "plan", *TARGET)
    leader = cluster.health().leader
    components = [["etcd", "kube-apiserver"], ["kube-controller-manager", "kube-scheduler"]]
    assert [planned["components"] for planned in plan["rounds"]] == components
    assert all(planned["nodes"][2:] == [leader] for planned in plan["rounds"])
    assert {change["running"] for change in plan["changes"] if change["component"] == "etcd"} == {OLD_ETCD}
    assert cluster.unit_starts() == starts


def test_a_downgrade_and_an_upgrade_without_a_backup_are_refused(cluster):
    starts, downgrade = cluster.unit_starts(), ("--to", f"{FROM.major}.{FROM.minor - 1}")
    plan = cluster.lab.json("upgrade", "plan", *downgrade, code=Exit.REFUSED)
    assert "downgrade" in {refusal["rule"] for refusal in plan["refusals"]}
    cluster.lab.cpkit("upgrade", "rolling", *downgrade, *UNATTENDED, code=Exit.REFUSED)
    assert "--no-backup" in cluster.lab.cpkit("upgrade", "rolling", *TARGET, "--yes", code=Exit.REFUSED).stderr
    assert cluster.unit_starts() == starts


def test_a_kubelet_too_old_for_the_target_is_refused(cluster):
    names = ("machineID", "systemUUID", "bootID", "kernelVersion", "osImage", "containerRuntimeVersion")
    info = dict.fromkeys((*names, "kubeProxyVersion", "operatingSystem", "architecture"), "")
    status = {"nodeInfo": info | {"kubeletVersion": "v1.30.0"}}
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "antique"}, "status": status}
    cluster.kubectl("create", "-f", "-", stdin=json.dumps(node))
    try:
        (refusal,) = cluster.lab.json("upgrade", "plan", *TARGET, code=Exit.REFUSED)["refusals"]
    finally:
        cluster.kubectl("delete", "node", "antique")
    assert refusal["rule"] == "kubelets"
    assert "antique" in refusal["text"]


def test_bootstrap_does_not_upgrade(cluster):
    starts = cluster.unit_starts()
    with with_variables(cluster.lab, cluster_kubernetes_version=TO, cluster_etcd_version=ETCD):
        assert "cpkit upgrade rolling" in cluster.lab.cpkit("bootstrap", "--yes", code=Exit.REFUSED).stderr
    assert cluster.unit_starts() == starts
    assert_versions(cluster, FROM, OLD_ETCD)


def test_an_upgrade_resumes_after_a_kill_and_a_full_disk_without_a_failed_write(cluster):
    lab = cluster.lab
    has_new_etcd = f"readlink /opt/cpkit/etcd/current | grep -x {ETCD}"
    with no_lost_writes(cluster) as writes:
        with in_background(lab, *UPGRADE) as run:
            run.wait_until(lambda: len(nodes_where(cluster, has_new_etcd)) == 2)
            run.kill()
        (last,) = set(cluster.control_plane) - set(nodes_where(cluster, has_new_etcd))

        before = versions(cluster)[last]
        lab.on(last, FILL_DISK)
        try:
            stopped = lab.cpkit(*UPGRADE, code=Exit.FAILED)
        finally:
            lab.on(last, "umount /var/lib/cpkit")
        assert "No space left on device" in stopped.stderr
        failed = turns(events_of(lab.runs("upgrade")[-1]))[-1]
        assert (failed.nodes, failed.outcome) == ([last], "failed")
        assert versions(cluster)[last] == before

        lab.cpkit(*UPGRADE)
    assert writes.failed == 0, writes
    report = lab.report("upgrade")
    assert report["resumed"]
    assert report["availability"]["failed"] == 0
    assert report["raft_terms_passed"] <= 1
    assert_versions(cluster, TO, ETCD, kubelets=FROM)
    assert emulated_minors(cluster) == {FROM.series}
    warnings = cluster.wait_until_healthy().problems("warn")
    assert ("api.version", "cp1") not in warnings, "the inventory has the running version"
    assert ("api.emulation", "") in warnings, "the upgrade is not finalized"


def test_no_worker_joins_until_the_upgrade_is_finalized(cluster):
    hosts = cluster.lab.inventory / "hosts.yml"
    before, worker = hosts.read_text(), f"wk1={cluster.lab.address('sp1')}"
    assert FROM.series in cluster.lab.cpkit("node", "add", "--worker", worker, "--yes", code=Exit.REFUSED).stderr
    assert hosts.read_text() == before


def test_a_node_that_loses_power_in_its_turn_stops_the_run(cluster):
    lab, rolled_back = cluster.lab, f"readlink /opt/cpkit/kube-controller-manager/current | grep -x {FROM}"
    with no_lost_writes(cluster):
        with in_background(lab, *ROLLBACK) as run:
            run.wait_until(lambda: nodes_where(cluster, rolled_back))
            (lost,) = nodes_where(cluster, rolled_back)
            lab.power_off(lost)
            assert run.wait() in {Exit.FAILED, Exit.REFUSED, Exit.UNKNOWN}, run.output
            assert [turn.nodes for turn in turns(run.events)] == [[lost]], "no other node was touched"
        assert cluster.kubectl("get", "--raw", "/readyz") == "ok"
        lab.node_command("start", lost)
        cluster.wait_until_healthy(120)


def test_a_rollback_keeps_everything_written_since_the_upgrade(cluster):
    cluster.kubectl("create", "configmap", "since-the-upgrade")
    with no_lost_writes(cluster) as writes:
        cluster.lab.cpkit(*ROLLBACK)
    assert writes.failed == 0, writes
    assert cluster.lab.report("rollback")["availability"]["failed"] == 0
    cluster.kubectl("get", "configmap", "since-the-upgrade")
    assert_versions(cluster, FROM, OLD_ETCD)
    assert load_inventory(cluster.lab.inventory).spec.kubernetes == FROM
    events = events_of(cluster.lab.runs("rollback")[-1])
    assert_changed_in_order(events, Role.kube_controller_manager, Role.kube_apiserver, Role.etcd)
    health = cluster.wait_until_healthy()
    assert not {check for check, _ in health.problems("warn")} & {"api.version", "api.emulation", "etcd.version"}
    for status in health.report["snapshot"]["etcd"]["statuses"].values():
        assert not status["downgrade"], "etcd's downgrade has ended"
        assert status["storage_version"].rpartition(".")[0] == Version.parse(OLD_ETCD).series
