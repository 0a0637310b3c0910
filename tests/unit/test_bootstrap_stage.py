"""What a bootstrap finds: a new cluster, a running one, or members that `cpkit node` has to add or remove."""

import re

import pytest

from cpkit.errors import Refused
from cpkit.health.bootstrap import bootstrap_stage
from cpkit.health.checks import judge
from cpkit.snapshot.model import Snapshot
from tests.unit.health_snapshots import Raw, snapshot_with
from tests.unit.test_rolling import five_nodes


def four_nodes(raw: Raw) -> None:
    """Add a node, a copy of the third, and its member."""
    five_nodes(raw)
    for place in (raw["plan"]["control_plane"], raw["nodes"], raw["etcd"]["statuses"]):
        del place["cp5"]
    raw["etcd"]["members"].pop()
    raw["etcd"]["servers"].append("10.203.0.14")
    for balancer in ("lb1", "lb2"):
        del raw["nodes"][balancer]["host"]["servers"]["cp5"]


def nothing_installed(raw: Raw) -> None:
    """Leave machines on which nothing has been installed."""
    raw["etcd"] = {}
    for facts in raw["nodes"].values():
        facts["host"].update(units={}, etcd_data=False)


def only(*names: str) -> Snapshot:
    def edit(raw: Raw) -> None:
        nothing_installed(raw)
        raw["plan"]["control_plane"] = {name: raw["plan"]["control_plane"][name] for name in names}

    return snapshot_with(edit)


def test_empty_machines_become_a_new_cluster() -> None:
    assert bootstrap_stage(only("cp1", "cp2", "cp3")).stage == "new"


def test_an_even_number_of_running_members_is_warned_of() -> None:
    snapshot = snapshot_with(four_nodes)
    assert bootstrap_stage(snapshot).stage == "running"
    warned = [finding.text for finding in judge(snapshot, ["etcd.members"]) if finding.level != "ok"]
    (warning,) = warned
    assert re.search(r"4 voters .* 3\b", warning)


def test_a_difference_between_members_and_inventory_is_refused_with_the_command_to_run() -> None:
    with pytest.raises(Refused) as refused:
        bootstrap_stage(snapshot_with(lambda raw: raw["etcd"]["members"].pop()))
    assert refused.value.hint == "Add it to the cluster: cpkit node add cp3"
    with pytest.raises(Refused) as refused:
        bootstrap_stage(snapshot_with(lambda raw: raw["plan"]["control_plane"].pop("cp3")))
    assert "cpkit node remove cp3" in refused.value.hint


def test_members_that_moved_to_another_network_are_not_started_at_their_new_addresses() -> None:
    def move(raw: Raw) -> None:
        raw["etcd"] = {}
        raw["nodes"]["cp1"]["host"]["etcd_lost_address"] = "10.9.9.9"

    with pytest.raises(Refused, match=r"cp1 no longer has 10\.9\.9\.9"):
        bootstrap_stage(snapshot_with(move))


def test_a_single_node_without_peers_is_healthy() -> None:
    def one_node(raw: Raw) -> None:
        raw["plan"]["control_plane"] = {"cp1": raw["plan"]["control_plane"]["cp1"]}
        raw["nodes"]["cp1"]["host"]["peers"] = {}

    assert not [finding for finding in judge(snapshot_with(one_node), ["node.peers"]) if finding.blocks]
