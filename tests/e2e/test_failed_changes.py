"""An upgrade or reconfiguration that breaks a node rolls it back and stops; one that loses a node can continue."""

from contextlib import contextmanager

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from tests.e2e.background import in_background
from tests.e2e.cluster import bootstrap, no_lost_writes
from tests.e2e.journal import Role, changed_hosts, events_of, turns
from tests.e2e.lab import run_cpkit, with_variables
from tests.e2e.rotation import this_round
from tests.e2e.upgrades import (
    BROKEN,
    BROKEN_IS_SELECTED,
    BROKEN_MESSAGE,
    ETCD,
    FROM,
    UNATTENDED,
    broken_version,
    kill_with_api_server_down,
    nodes_where,
    versions,
)

pytestmark = pytest.mark.long(minutes=15)

RECONFIGURE = ("reconfigure", "--yes")
BAD_FLAG = {"max-requests-inflight": "-5"}
HAS_BAD_FLAG = "grep -e --max-requests-inflight=-5 /etc/systemd/system/kube-apiserver.service"


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    return bootstrap(make_lab(nodes=3, balancers=2, spare=1, addons=False), tmp_path_factory.mktemp("kubeconfig"))


@contextmanager
def left_unchanged(cluster):
    """Check that the API servers have the same files and versions after the body, and that no write was lost."""

    def state():
        files = "sha256sum /etc/systemd/system/kube-apiserver.service; ls -d /var/lib/cpkit/before-* 2>/dev/null; true"
        return cluster.on_each(files), versions(cluster)

    cluster.wait_until_healthy()
    before = state()
    with no_lost_writes(cluster) as writes:
        yield writes
    assert state() == before
    cluster.wait_until_healthy()


def assert_stopped_at_the_first_node(lab, operation):
    assert [turn.outcome for turn in turns(events_of(lab.runs(operation)[-1]))] == ["failed"]
    assert lab.report(operation)["availability"]["failed"] == 0


def test_a_version_that_does_not_start_is_rolled_back(cluster, tmp_path):
    (fault,) = this_round(["exits", "killed, then repeated", "hangs", "killed, then another target"], 1)
    lab, upgrade = cluster.lab, ("upgrade", "rolling", "--to", BROKEN, *UNATTENDED)
    with (
        left_unchanged(cluster) as writes,
        broken_version(tmp_path, "exec sleep 1000" if fault == "hangs" else "exit 1"),
    ):
        if "another target" in fault:
            kill_with_api_server_down(cluster, upgrade, BROKEN_IS_SELECTED)
            lab.cpkit("upgrade", "rolling", "--to", str(FROM), *UNATTENDED)
        elif "killed" in fault:
            node = kill_with_api_server_down(cluster, upgrade, BROKEN_IS_SELECTED)
            lab.cpkit(*upgrade, code=Exit.FAILED)
            taken = turns(events_of(lab.runs("upgrade")[-1]))
            assert (taken[0].nodes, taken[-1].outcome) == ([node], "failed"), "the broken node is repaired first"
        else:
            assert BROKEN_MESSAGE in lab.cpkit(*upgrade, code=Exit.FAILED).stderr
            assert_stopped_at_the_first_node(lab, "upgrade")
            assert writes.failed == 0, writes
    assert load_inventory(lab.inventory).spec.kubernetes == FROM


def test_a_flag_that_stops_the_api_server_is_rolled_back(cluster):
    (history,) = this_round(["killed, then corrected", "not interrupted", "killed, then repeated"], 1)
    lab = cluster.lab
    with left_unchanged(cluster) as writes:
        with with_variables(lab, kube_apiserver_extra_args=BAD_FLAG):
            if "killed" in history:
                kill_with_api_server_down(cluster, RECONFIGURE, HAS_BAD_FLAG)
            if "corrected" not in history:
                error = lab.cpkit(*RECONFIGURE, code=Exit.FAILED).stderr.partition("Error: ")[2]
                assert "max-requests-inflight" in error, "the error quotes the API server"
        if "corrected" in history:
            lab.cpkit(*RECONFIGURE)
    if "killed" not in history:
        assert_stopped_at_the_first_node(lab, "reconfigure")
        assert writes.failed == 0, writes


def test_a_load_balancer_that_does_not_serve_is_rolled_back(cluster):
    files = "sha256sum /etc/haproxy/haproxy.cfg /etc/keepalived/keepalived.conf"
    before, starts = cluster.on_each(files, cluster.balancers), cluster.unit_starts()
    with with_variables(cluster.lab, load_balancer_interface="eth9"):
        cluster.lab.cpkit(*RECONFIGURE, code=Exit.FAILED)
    events = events_of(cluster.lab.runs("reconfigure")[-1])
    assert [(turn.nodes, turn.outcome) for turn in turns(events)] == [(["lb1"], "failed")]
    assert changed_hosts(events, Role.rollout) == {"lb1"}
    assert cluster.on_each(files, cluster.balancers) == before
    assert cluster.unit_starts()["lb2"] == starts["lb2"]
    cluster.wait_until_healthy()


def test_an_upgrade_continues_after_a_lost_machine_is_removed(cluster):
    lab, upgrade = cluster.lab, ("upgrade", "rolling", "--etcd-version", ETCD, *UNATTENDED)
    leader = cluster.wait_until_healthy().leader
    first, lost = (node for node in cluster.control_plane if node != leader)
    with in_background(lab, *upgrade) as run:
        run.wait_until(lambda: first in nodes_where(cluster, f"readlink /opt/cpkit/etcd/current | grep -x {ETCD}"))
        lab.power_off(lost)
        assert run.wait() in {Exit.FAILED, Exit.REFUSED, Exit.UNKNOWN}, run.output
    refused = run_cpkit(*upgrade, "-i", lab.name)
    assert refused.returncode in {Exit.REFUSED, Exit.UNKNOWN}, refused.stderr
    assert f"cpkit node remove {lost}" in refused.stderr
    with no_lost_writes(cluster):
        lab.cpkit("node", "remove", lost, "--yes")
        lab.power_off("lb2")  # one load balancer is enough for an upgrade
        lab.cpkit(*upgrade)
        lab.node_command("start", "lb2")
        cluster.wait_until_healthy()
        lab.cpkit("node", "add", f"cp4={lab.address('sp1')}", "--yes")
    assert cluster.on_each("readlink /opt/cpkit/etcd/current") == dict.fromkeys((first, leader, "cp4"), ETCD)
    assert cluster.wait_until_healthy().voters == (3, 3)
