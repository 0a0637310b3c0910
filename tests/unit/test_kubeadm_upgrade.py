"""What an upgrade does where kubeadm runs the control plane, and what it refuses to lose."""

from types import SimpleNamespace

import pytest

from cpkit.change.components import Target
from cpkit.change.kubelets import outdated_kubelets
from cpkit.errors import UsageError
from cpkit.inventory.spec import ClusterSpec
from cpkit.layout.model import COMPONENTS
from cpkit.operations.upgrade import kubeadm
from cpkit.operations.upgrade.kubeadm import NodeDrift, refuse_edits, refuse_kubeadm_upgrade
from cpkit.operations.upgrade.plan import plan_upgrade
from cpkit.operations.upgrade.target import upgrade_target
from cpkit.snapshot.drift import Difference
from cpkit.versions import Version
from tests.unit.health_snapshots import Raw, captured, host, snapshot_with

NAME = "kubeadm/one_node"
NEXT = Target(Version(1, 37, 2), Version(3, 6, 16))
SPEC = ClusterSpec(cluster_name="prod", cluster_endpoint="192.0.2.1", cluster_layout="kubeadm")
MANUAL = "--- /etc/kubernetes/manifests/kube-scheduler.yaml\n+++ new manifest\n@@ -20 +19,0 @@\n-    - --v=2\n"


def upgraded(raw: Raw) -> None:
    """As after `kubeadm upgrade`, which leaves the kubelet and its version of etcd."""
    for name in COMPONENTS[1:]:
        host(raw, "cp1")["components"][name] = {"running": "1.37.2", "selected": "1.37.2"}


def test_kubeadm_upgrades_a_node_as_a_whole_and_the_kubelets_follow() -> None:
    before = captured(NAME)
    (only,) = plan_upgrade(before, NEXT).rounds
    assert (only.nodes, only.components) == (("cp1",), COMPONENTS)
    after = snapshot_with(upgraded, of=NAME)
    assert plan_upgrade(after, NEXT).rounds == ()
    assert outdated_kubelets(after, NEXT.kubernetes) == ("cp1", "wk1")


def test_the_version_of_etcd_is_left_to_kubeadm() -> None:
    snapshot = captured(NAME)
    assert upgrade_target(SPEC, snapshot, to="1.37.2").kubernetes == Version(1, 37, 2)
    for choice in ({"etcd": "3.7.3"}, {"rollback_safe": True}):
        with pytest.raises(UsageError, match="not supported for kubeadm clusters"):
            upgrade_target(SPEC, snapshot, to="1.37.2", **choice)


def test_what_an_upgrade_would_undo_is_refused_by_its_lines() -> None:
    assert [*refuse_edits({"cp1": Difference()})] == []
    (refusal,) = refuse_edits({"cp1": Difference(MANUAL), "cp2": Difference()})
    assert refusal.text == (
        "kubeadm's upgrade would undo changes in /etc/kubernetes/manifests/kube-scheduler.yaml on cp1: -    - --v=2"
    )
    (unknown,) = refuse_edits({"cp1": Difference(error="kubeadm is not installed")})
    assert unknown.unknown


@pytest.mark.parametrize(
    ("pending", "discard", "resumed", "expected"),
    [
        (["cp1"], False, False, [("etcd.data_dir", "cp1"), ("undone", "wk1"), ("undone", "")]),
        (["cp1"], True, False, [("etcd.data_dir", "cp1")]),
        (["cp1"], False, True, [("etcd.data_dir", "cp1"), ("undone", "")]),
        ([], False, False, [("undone", "wk1")]),
    ],
)
def test_only_nodes_that_are_left_count_and_moved_data_cannot_be_discarded(
    monkeypatch, pending, discard, resumed, expected
):
    drifts = {"cp1": NodeDrift(Difference(MANUAL), ("/new", "/old")), "wk1": NodeDrift(Difference(error="too old"))}
    monkeypatch.setattr(kubeadm, "read_drift", lambda _, nodes: {node.name: drifts[node.name] for node in nodes})
    cluster = SimpleNamespace(control_plane=[SimpleNamespace(name="cp1")], workers=[SimpleNamespace(name="wk1")])
    refusals = refuse_kubeadm_upgrade(
        cluster, captured(NAME), pending, ["cp1", "wk1"], discard=discard, resumed=resumed
    )
    assert [(refusal.rule, refusal.node) for refusal in refusals] == expected
