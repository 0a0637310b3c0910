"""A control plane that cpkit's first release installed alone is judged by what it has."""

import pytest

from cpkit.change.kubelets import outdated_kubelets
from cpkit.change.refusals import refuse_workers_alone
from cpkit.errors import Refused
from cpkit.health.bootstrap import bootstrap_stage
from cpkit.health.checks import judge
from cpkit.operations.reconfigure.changes import node_changes, timer_changes
from cpkit.versions import Version
from tests.unit.health_snapshots import Raw, host, snapshot_with, unreachable

SERVERS = ("cp1", "cp2", "cp3")


def installed_alone(raw: Raw) -> None:
    raw["plan"]["workers"] = {}
    for name in ("wk1", "wk2"):
        del raw["nodes"][name]
    for name in SERVERS:
        facts = host(raw, name)
        facts.update(without_kubelet=True, kube_nodes={}, dns="this host has not joined the cluster yet", pod_range="")
        facts["earlier_timers"] = ["cpkit-renewal.timer"]
        for unit in ("containerd", "kubelet", "kube-proxy", "flannel"):
            facts["units"][unit].update(state="inactive", sub="dead", loaded="not-found")
        kept = raw["nodes"][name]["certificates"]
        raw["nodes"][name]["certificates"] = [name for name in kept if not name["path"].endswith("kubelet.crt")]


def test_it_is_healthy_and_has_nothing_to_add() -> None:
    snapshot = snapshot_with(installed_alone)
    assert [finding for finding in judge(snapshot) if finding.blocks] == []
    assert bootstrap_stage(snapshot).stage == "running"
    assert [*node_changes(snapshot)] == []
    assert outdated_kubelets(snapshot, Version.parse("1.37.2")) == ()


def test_a_node_that_does_not_answer_is_taken_to_be_as_the_others() -> None:
    assert not snapshot_with(installed_alone, unreachable("cp2")).kubelets


def test_its_timers_are_shown_until_they_are_removed() -> None:
    snapshot = snapshot_with(installed_alone)
    (told,) = {finding.text for finding in judge(snapshot, ["node.timers"])}
    assert "renews certificates" in told
    assert {change.node for change in timer_changes(snapshot)} == {*SERVERS}


def test_kubelets_are_added_where_they_were_asked_for_and_before_any_worker() -> None:
    snapshot = snapshot_with(installed_alone)
    with pytest.raises(Refused, match="installed without kubelets"):
        refuse_workers_alone(snapshot)
    added = snapshot.with_kubelets()
    refuse_workers_alone(added)
    assert "kubelet" in bootstrap_stage(added).absent["cp1"]
