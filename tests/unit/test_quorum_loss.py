"""Detect a lost quorum, order the survivors, and refuse a rebuild that can be avoided."""

import re
from typing import Any

import pytest

from cpkit.errors import Refused, Unreachable, UsageError
from cpkit.health.quorum import format_loss, quorum_loss, refuse_avoidable_loss
from tests.unit.health_snapshots import Edit, Raw, captured, host, snapshot_with, unreachable

NO_QUORUM = {"leader": "", "linearizable": "no leader"}


def member_down(node: str, *, data: bool = True) -> Edit:
    """Stop a member whose machine still answers."""

    def edit(raw: Raw) -> None:
        raw["etcd"]["statuses"][node] = {"error": "refused"}
        host(raw, node)["etcd_data"] = data
        host(raw, node)["units"]["etcd"].update(state="inactive", sub="dead")

    return edit


def without_leader(node: str, **fields: Any) -> Edit:
    """Make a member know no leader."""
    return lambda raw: raw["etcd"]["statuses"][node].update(NO_QUORUM | fields)


def test_a_healthy_or_degraded_cluster_has_not_lost_quorum() -> None:
    for edits in ((), (unreachable("cp3"),), (member_down("cp3"),)):
        with pytest.raises(Refused, match="quorum is not lost"):
            quorum_loss(snapshot_with(*edits))


def test_one_member_that_serves_reads_proves_quorum() -> None:
    with pytest.raises(Refused, match="quorum is not lost"):
        quorum_loss(snapshot_with(unreachable("cp2"), unreachable("cp3")))


def test_without_an_answering_member_the_loss_is_unknown() -> None:
    with pytest.raises(Unreachable, match="no etcd member") as caught:
        quorum_loss(snapshot_with(member_down("cp1"), unreachable("cp2"), member_down("cp3", data=False)))
    assert re.search("cp1: .*systemctl start etcd", caught.value.hint)


def waiting(node: str, *, seconds: float = 300) -> Edit:
    """As after a restart without a majority: etcd runs and answers nobody."""

    def edit(raw: Raw) -> None:
        member_down(node)(raw)
        started = host(raw, node)["uptime"] - seconds
        host(raw, node)["units"]["etcd"].update(state="activating", sub="start", started=started)

    return edit


def only_members(*names: str) -> Edit:
    """Leave these control-plane nodes in the inventory; without an answer, nobody tells of other members."""

    def edit(raw: Raw) -> None:
        raw["etcd"]["members"] = []
        for name in set(raw["plan"]["control_plane"]) - {*names}:
            for part in (raw["plan"]["control_plane"], raw["nodes"], raw["etcd"]["statuses"]):
                del part[name]

    return edit


def test_a_survivor_that_was_restarted_answers_nobody_and_is_one_all_the_same() -> None:
    alone = (waiting("cp1"), unreachable("cp2"), unreachable("cp3"))
    for edits, lost in ((alone, {"cp2", "cp3"}), ((*alone, only_members("cp1")), set[str]())):
        loss = quorum_loss(snapshot_with(*edits))
        assert ([survivor.node for survivor in loss.survivors], set(loss.silent)) == (["cp1"], lost)
        refuse_avoidable_loss(loss, lost)
        assert "→ cp1  waiting for quorum" in format_loss(loss)


def test_members_that_have_only_just_started_are_not_rebuilt() -> None:
    edits = [waiting(name, seconds=20) for name in ("cp1", "cp2", "cp3")]
    with pytest.raises(Refused, match="or have only just started"):
        refuse_avoidable_loss(quorum_loss(snapshot_with(*edits)), set())


def test_after_a_move_to_another_network_the_commands_that_take_the_data_along_are_named() -> None:
    def moved(raw: Raw) -> None:
        for name in ("cp1", "cp2", "cp3"):
            member_down(name)(raw)
            host(raw, name)["etcd_lost_address"] = "10.9.9.9"

    with pytest.raises(Refused, match=r"cp1 no longer has 10\.9\.9\.9") as caught:
        quorum_loss(snapshot_with(moved))
    assert "cpkit backup etcd, cpkit reset, cpkit restore etcd NAME" in caught.value.hint


def test_quorum_is_lost_with_two_of_three_members() -> None:
    loss = quorum_loss(snapshot_with(without_leader("cp1"), unreachable("cp2"), unreachable("cp3")))
    assert [survivor.node for survivor in loss.survivors] == ["cp1"]
    assert (set(loss.silent), loss.missing) == ({"cp2", "cp3"}, 1)
    refuse_avoidable_loss(loss, {"cp2", "cp3"})
    survivor = captured("healthy").etcd.statuses["cp1"]
    assert f"→ cp1  term {survivor.terms[-1]}, index {survivor.applied}" in format_loss(loss)
    assert "1 healthy" not in loss.words


@pytest.mark.parametrize("lost", [set(), {"cp2"}])
@pytest.mark.parametrize(
    ("edit", "hint"),
    [
        (unreachable("cp3"), "cp3: .*power it on"),
        (member_down("cp3"), "cp3: .*intact: systemctl start etcd"),
        (member_down("cp3", data=False), "cp3: .*missing.*mounted"),
    ],
)
def test_a_member_that_may_come_back_is_not_rebuilt_unless_named_as_lost(edit: Edit, hint: str, lost: set[str]) -> None:
    loss = quorum_loss(snapshot_with(without_leader("cp1"), unreachable("cp2"), edit))
    with pytest.raises(Refused, match=r"bring .*cp3 back") as caught:
        refuse_avoidable_loss(loss, lost)
    assert re.search(hint, caught.value.hint)
    assert "--lost cp2,cp3" in caught.value.hint


def test_only_members_that_are_down_can_be_lost() -> None:
    loss = quorum_loss(snapshot_with(without_leader("cp1"), unreachable("cp2"), unreachable("cp3")))
    with pytest.raises(UsageError, match="--lost: cp1 "):
        refuse_avoidable_loss(loss, {"cp1", "cp2", "cp3"})


def test_members_that_cannot_reach_each_other_are_not_rebuilt() -> None:
    loss = quorum_loss(snapshot_with(without_leader("cp1"), without_leader("cp2"), unreachable("cp3")))
    assert loss.missing == 0
    with pytest.raises(Refused, match="they cannot reach each other"):
        refuse_avoidable_loss(loss, {"cp3"})


@pytest.mark.parametrize(
    ("one", "two", "first"),
    [
        ({"terms": [4, 4], "applied": 10, "revision": 9}, {"terms": [5, 5], "applied": 5, "revision": 5}, "cp2"),
        ({"terms": [4, 4], "applied": 10, "revision": 9}, {"terms": [4, 4], "applied": 5, "revision": 9}, "cp1"),
        ({"terms": [4, 4], "applied": 5, "revision": 9}, {"terms": [4, 4], "applied": 5, "revision": 10}, "cp2"),
        ({"terms": [4, 4], "applied": 5, "revision": 9}, {"terms": [4, 4], "applied": 5, "revision": 9}, "cp1"),
    ],
)
def test_the_most_advanced_survivor_comes_first(one: dict[str, Any], two: dict[str, Any], first: str) -> None:
    loss = quorum_loss(snapshot_with(without_leader("cp1", **one), without_leader("cp2", **two), unreachable("cp3")))
    assert loss.survivors[0].node == first


def test_a_learner_is_no_survivor() -> None:
    def learner(raw: Raw) -> None:
        raw["etcd"]["statuses"]["cp1"]["learner"] = True
        raw["etcd"]["members"][0]["learner"] = True

    with pytest.raises(Refused, match="only learners"):
        quorum_loss(snapshot_with(without_leader("cp1"), learner, unreachable("cp2"), unreachable("cp3")))
