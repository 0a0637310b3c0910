"""Plan changes of nodes: match members to nodes, refuse what is unsafe, and resume an interrupted replacement."""

import pytest

from cpkit.errors import Refused, Unreachable, UsageError
from cpkit.health.bootstrap import refuse_unknown_members
from cpkit.health.quorum import State
from cpkit.operations.nodes.change import NodeOptions, parse_nodes
from cpkit.operations.nodes.control_plane import plan_replacement
from cpkit.operations.nodes.state import (
    etcd_is_stopped,
    member_row,
    member_state,
    require_others_healthy,
    with_planned_members,
)
from cpkit.snapshot.model import Snapshot
from tests.unit.cases import cases
from tests.unit.health_snapshots import Edit, Raw, snapshot_with, unreachable

OTHER = "10.203.0.31"
CP2 = NodeOptions(("cp2",))


def powered_off(node: str) -> Edit:
    """Switch the machine off: no other node reaches any of its ports."""

    def edit(raw: Raw) -> None:
        unreachable(node)(raw)
        for facts in raw["nodes"].values():
            peers = facts["host"]["peers"] if facts["host"] else {}
            peers.update({target: "No route to host" for target in peers if target.startswith(f"{node}:")})

    return edit


def etcd_down(node: str, *, data: bool = False) -> Edit:
    """Stop etcd on a machine that still answers."""

    def edit(raw: Raw) -> None:
        raw["nodes"][node]["host"]["etcd_data"] = data
        raw["etcd"]["statuses"][node] = {"error": "connection refused"}

    return edit


def member(node: str, **changes: object) -> Edit:
    def edit(raw: Raw) -> None:
        next(row for row in raw["etcd"]["members"] if row["name"] == node).update(changes)

    return edit


def removed_member(node: str) -> Edit:
    def edit(raw: Raw) -> None:
        raw["etcd"]["members"] = [row for row in raw["etcd"]["members"] if row["name"] != node]

    return edit


def at_new_address(node: str, address: str) -> Edit:
    """Give the node another address in the inventory, where an empty machine answers."""

    def edit(raw: Raw) -> None:
        raw["plan"]["control_plane"][node] = raw["nodes"][node]["address"] = address
        raw["etcd"]["servers"] = [f"10.203.0.1{number}" for number in (1, 3)]
        etcd_down(node)(raw)

    return edit


def stage_names(planned: object) -> list[str]:
    return [stage.what for stage in planned.stages]  # type: ignore[attr-defined]


REPLACEMENT = ["now", "without cp2", "with cp2"]


@cases(
    ("snapshot", "stages"),
    [
        # Its disk is gone.
        (snapshot_with(etcd_down("cp2")), REPLACEMENT),
        # Interrupted after the dead member was removed.
        (snapshot_with(removed_member("cp2"), etcd_down("cp2")), ["now", "with cp2"]),
        # Its old data is there.
        (snapshot_with(removed_member("cp2"), etcd_down("cp2", data=True)), ["now", "with cp2"]),
        # Added, never started.
        (snapshot_with(member("cp2", name="", learner=True), etcd_down("cp2")), ["now", "with cp2"]),
        # Added and started.
        (snapshot_with(member("cp2", learner=True), etcd_down("cp2", data=True)), ["now", "with cp2"]),
        # Added and started, and its data is gone again.
        (snapshot_with(member("cp2", learner=True), etcd_down("cp2")), REPLACEMENT),
        # The user has written the new address.
        (snapshot_with(at_new_address("cp2", OTHER)), REPLACEMENT),
    ],
)
def test_a_replacement_has_only_the_stages_that_are_left(snapshot: Snapshot, stages: list[str]) -> None:
    planned = plan_replacement(snapshot, "cp2", CP2, moves=False)
    assert stage_names(planned) == stages
    assert (planned.gone is not None) == ("without cp2" in stages)
    assert not planned.nothing


def test_a_machine_that_is_off_can_be_replaced_by_another() -> None:
    planned = plan_replacement(snapshot_with(powered_off("cp2")), "cp2", NodeOptions(("cp2",), OTHER), moves=True)
    assert stage_names(planned) == REPLACEMENT
    with pytest.raises(Unreachable, match="replacement host is unreachable"):
        plan_replacement(snapshot_with(powered_off("cp2")), "cp2", CP2, moves=False)


def test_a_running_member_is_not_replaced() -> None:
    assert plan_replacement(snapshot_with(), "cp2", CP2, moves=False).nothing
    with pytest.raises(Refused, match="would conflict with its replacement"):
        plan_replacement(snapshot_with(), "cp2", CP2, moves=True)
    with pytest.raises(Refused, match="still reachable from cp1 and cp3"):
        plan_replacement(snapshot_with(unreachable("cp2")), "cp2", CP2, moves=True)
    stopped = snapshot_with(etcd_down("cp2", data=True))
    with pytest.raises(Refused, match="its data is still on the node"):
        plan_replacement(stopped, "cp2", CP2, moves=False)
    assert (
        stage_names(plan_replacement(stopped, "cp2", NodeOptions(("cp2",), abandon_data=True), moves=False))
        == REPLACEMENT
    )


def test_no_node_is_replaced_while_another_is_unhealthy_unless_degraded_is_allowed() -> None:
    snapshot = snapshot_with(
        etcd_down("cp2"), lambda raw: raw["nodes"]["cp3"]["host"]["probes"]["readyz"].update(status=500)
    )
    with pytest.raises(Refused, match=r"rest of the cluster is unhealthy: api.ready: cp3"):
        plan_replacement(snapshot, "cp2", CP2, moves=False)
    assert (
        stage_names(plan_replacement(snapshot, "cp2", NodeOptions(("cp2",), allow_degraded=True), moves=False))
        == REPLACEMENT
    )
    two_down = snapshot_with(etcd_down("cp2"), etcd_down("cp3"))
    with pytest.raises(Refused, match="no quorum"):
        plan_replacement(two_down, "cp2", NodeOptions(("cp2",), allow_degraded=True), moves=False)


def test_without_quorum_nobody_says_that_a_members_data_is_of_no_use() -> None:
    silent = snapshot_with(etcd_down("cp2", data=True), lambda raw: raw["etcd"].update(members=[]))
    with pytest.raises(Unreachable, match="no quorum"):
        plan_replacement(silent, "cp2", NodeOptions(("cp2",), allow_degraded=True), moves=False)


def test_a_member_at_another_address_is_known_by_its_name_and_an_unnamed_one_by_its_id() -> None:
    moved = snapshot_with(at_new_address("cp2", OTHER))
    row = member_row(moved, "cp2")
    assert row is not None
    assert with_planned_members(moved, ["cp2"]).plan.control_plane["cp2"] == "10.203.0.12"
    with pytest.raises(Refused, match="etcd has a member cp2") as refused:
        refuse_unknown_members(moved)
    assert refused.value.hint.endswith("if it is permanently lost: cpkit node remove cp2")
    still_serving = snapshot_with(
        at_new_address("cp2", OTHER), lambda raw: raw["etcd"]["servers"].append("10.203.0.12")
    )
    with pytest.raises(Refused, match=r"still running at 10.203.0.12"):
        plan_replacement(still_serving, "cp2", CP2, moves=False)
    unnamed = snapshot_with(member("cp2", name="", peer_urls=["https://10.203.0.99:2380"]))
    assert row is not None
    known = with_planned_members(unnamed, [row.id])
    assert known.plan.control_plane[row.id] == "10.203.0.99"
    assert member_state(known, row.id) is State.SILENT
    refuse_unknown_members(known)


def test_problems_that_a_joining_machine_reports_of_others_do_not_count() -> None:
    snapshot = snapshot_with(
        lambda raw: raw["nodes"]["cp2"]["host"].update(peers={"cp1:2380": "No such file or directory"})
    )
    require_others_healthy(snapshot, ["cp2"], allow_degraded=False)
    with pytest.raises(Refused, match=r"node\.peers"):
        require_others_healthy(snapshot, [], allow_degraded=False)


def test_new_nodes_need_an_address_and_existing_ones_keep_theirs() -> None:
    held = {"cp1": "10.203.0.11"}
    assert parse_nodes(["cp4=192.0.2.4", "cp1"], held) == {"cp4": "192.0.2.4", "cp1": "10.203.0.11"}
    with pytest.raises(UsageError, match="not in the inventory"):
        parse_nodes(["cp4"], held)
    with pytest.raises(UsageError, match=r"cp1 has the address 10.203.0.11"):
        parse_nodes(["cp1=192.0.2.4"], held)


def test_a_member_counts_as_stopped_only_if_its_own_node_says_so() -> None:
    def restarting(raw: Raw) -> None:
        raw["nodes"]["cp2"]["host"]["units"]["etcd"].update(state="activating", sub="auto-restart")

    assert etcd_is_stopped(snapshot_with(restarting), "cp2")
    assert not etcd_is_stopped(snapshot_with(), "cp2")
    assert not etcd_is_stopped(snapshot_with(unreachable("cp2")), "cp2")
