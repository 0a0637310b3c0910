"""etcd maintenance: whom to defragment in which order, who may lead, and what to compact."""

from typing import Any

import pytest

from cpkit.errors import CpkitError, Refused, Unreachable, UsageError
from cpkit.health.etcd import MIB
from cpkit.health.maintenance import (
    candidates,
    compaction,
    leader_last,
    members_at_quota,
    next_leader,
    obstacles,
    refuse_as_leader,
    room,
    why_not_back,
)
from cpkit.output.etcd import members_page
from cpkit.output.terminal import Terminal
from tests.unit.cases import cases
from tests.unit.health_snapshots import Edit, Raw, captured, host, snapshot_with, unreachable

NAMES = ("cp1", "cp2", "cp3")
LEADER = "cp1"  # in the captured snapshot


def member(node: str, **fields: Any) -> Edit:
    """Change the status of a member."""

    def edit(raw: Raw) -> None:
        raw["etcd"]["statuses"][node].update(fields)

    return edit


def all_members(**fields: Any) -> Edit:
    return lambda raw: [status.update(fields) for status in raw["etcd"]["statuses"].values()]


def learner(node: str) -> Edit:
    def edit(raw: Raw) -> None:
        raw["etcd"]["statuses"][node]["learner"] = True
        next(row for row in raw["etcd"]["members"] if row["name"] == node)["learner"] = True

    return edit


def no_leader(raw: Raw) -> None:
    for status in raw["etcd"]["statuses"].values():
        status.update(leader="", linearizable="no leader")


def unchanged(raw: Raw) -> None:
    """Leave the cluster healthy."""


def free_disk(node: str, count: int) -> Edit:
    return lambda raw: host(raw, node)["disk"].update(free=count)


@cases(
    ("size", "in_use", "wanted"),
    [
        (400, 100, True),
        (400, 220, True),
        (400, 221, False),  # less than 45 % free
        (200, 100, True),
        (199, 100, False),  # 99 MiB to give back
        (100, 1, False),
        (0, 0, False),
        (100, 120, False),  # a file that is growing
        (8000, 7000, True),  # nearly at its quota of 8192 MiB
    ],
)
def test_a_member_is_defragmented_if_that_frees_enough(size: int, in_use: int, *, wanted: bool) -> None:
    snapshot = snapshot_with(member("cp2", db_size=size * MIB, db_in_use=in_use * MIB))
    by_node = {candidate.node: candidate for candidate in candidates(snapshot)}
    assert by_node["cp2"].wanted is wanted
    assert not by_node["cp1"].wanted
    forced = candidates(snapshot, force=True)
    assert [candidate.node for candidate in forced if candidate.wanted] == ["cp2", "cp3", LEADER]


def test_an_unreachable_member_is_not_left_out() -> None:
    snapshot = snapshot_with(unreachable("cp2"))
    chosen = next(candidate for candidate in candidates(snapshot) if candidate.node == "cp2")
    assert chosen.wanted
    assert "cannot be reached" in chosen.reason


def test_an_unknown_node_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match="'cp9' is not a control-plane node"):
        candidates(snapshot_with(), only=("cp1", "cp9"))
    assert [candidate.node for candidate in candidates(snapshot_with(), only=("cp3", "cp1"))] == ["cp3", "cp1"]


def test_the_leader_comes_last_and_learners_first() -> None:
    assert leader_last(snapshot_with(), NAMES) == ("cp2", "cp3", "cp1")
    assert leader_last(snapshot_with(learner("cp3")), NAMES) == ("cp3", "cp2", "cp1")
    led_by_cp2 = snapshot_with(all_members(leader="e9bcfde03a64e34e"))  # cp2
    assert leader_last(led_by_cp2, NAMES) == ("cp1", "cp3", "cp2")
    assert leader_last(led_by_cp2, ("cp2",)) == ("cp2",)


def test_defragmentation_needs_free_disk_space() -> None:
    big = member("cp2", db_size=2000 * MIB, db_in_use=1000 * MIB)
    assert room(snapshot_with(big, free_disk("cp2", 1500 * MIB)), "cp2").level == "ok"
    assert room(snapshot_with(big, free_disk("cp2", 1000 * MIB)), "cp2").level == "fail"
    assert room(snapshot_with(big, lambda raw: host(raw, "cp2").update(disk=None)), "cp2").level == "unknown"
    assert room(snapshot_with(unreachable("cp2")), "cp2").level == "unknown"


def test_a_member_of_a_healthy_cluster_can_be_defragmented() -> None:
    for node in NAMES:
        for nospace in (False, True):
            assert obstacles(snapshot_with(), node, nospace=nospace) == ()
            assert why_not_back(snapshot_with(), node, nospace=nospace) == ()


@cases("nospace", [False, True])
@cases(
    ("edit", "check"),
    [
        (unreachable("cp3"), "etcd.members"),
        (member("cp3", error="stopped"), "etcd.members"),
        (learner("cp3"), "gate.floor"),  # of two voters neither may stop
        (member("cp3", hash=7), "etcd.hash"),
        (member("cp3", alarms=["CORRUPT"]), "etcd.alarms"),
        (member("cp3", applied=10), "etcd.lag"),
        (no_leader, "gate.floor"),
        (free_disk("cp2", 1), "etcd.disk"),
    ],
)
def test_no_member_is_defragmented_while_the_cluster_cannot_do_without_it(
    edit: Edit, check: str, *, nospace: bool
) -> None:
    findings = obstacles(snapshot_with(edit), "cp2", nospace=nospace)
    assert check in {finding.check for finding in findings}
    assert all(finding.blocks for finding in findings)


def test_with_nospace_only_other_problems_of_etcd_are_obstacles() -> None:
    only_etcd_healthy = (
        all_members(alarms=["NOSPACE"]),
        lambda raw: [host(raw, node)["probes"].clear() for node in NAMES],
        lambda raw: [host(raw, node)["leases"].clear() for node in NAMES],
    )
    snapshot = snapshot_with(*only_etcd_healthy)
    assert obstacles(snapshot, "cp2")
    assert obstacles(snapshot, "cp2", nospace=True) == ()
    assert why_not_back(snapshot, "cp2")
    assert why_not_back(snapshot, "cp2", nospace=True) == ()


def test_a_member_is_back_when_it_has_caught_up() -> None:
    for nospace in (False, True):
        findings = why_not_back(snapshot_with(member("cp2", applied=10)), "cp2", nospace=nospace)
        assert [finding.check for finding in findings] == ["etcd.lag"]
        assert why_not_back(snapshot_with(unreachable("cp2")), "cp2", nospace=nospace)


def test_members_that_are_still_full_are_named() -> None:
    quota = 64 * MIB
    assert members_at_quota(snapshot_with(all_members(quota=quota))) == ()
    nearly_full = snapshot_with(all_members(quota=quota), member("cp3", db_size=quota * 95 // 100 + 1))
    assert members_at_quota(nearly_full) == ("cp3",)
    before_etcd_3_6 = snapshot_with(all_members(quota=0, db_size=9 << 30))  # the inventory's quota counts
    assert members_at_quota(before_etcd_3_6) == NAMES


def test_the_member_list_shows_how_much_of_the_quota_each_file_takes(capsys: pytest.CaptureFixture[str]) -> None:
    snapshot = snapshot_with(all_members(quota=200 * MIB, db_size=150 * MIB, db_in_use=MIB), unreachable("cp3"))
    Terminal(width=100).print(members_page(snapshot, ()))
    rows = {line.split()[0]: line.split()[-3:] for line in capsys.readouterr().out.splitlines() if line[:2] == "cp"}
    assert rows == {"cp1": ["3.6.16", "3.6.0", "75%"], "cp2": ["3.6.16", "3.6.0", "75%"], "cp3": ["?", "?", "?"]}


@cases(
    ("edit", "node", "kind", "message"),
    [
        (learner("cp2"), "cp2", Refused, "learner"),
        (unreachable("cp2"), "cp2", Unreachable, "cannot be reached"),
        (member("cp2", applied=10), "cp2", Refused, "log entries behind"),
        (member("cp2", linearizable="it failed"), "cp2", Refused, "unhealthy"),
        (lambda raw: raw["etcd"]["members"].pop(1), "cp2", Refused, "not a member of the etcd cluster"),
        (no_leader, "cp2", Refused, "has no leader"),
        (unchanged, "cp9", UsageError, "'cp9' is not a control-plane node"),
        (unchanged, "lb1", UsageError, "'lb1' is not a control-plane node"),
    ],
)
def test_an_unsuitable_member_cannot_become_the_leader(
    edit: Edit, node: str, kind: type[CpkitError], message: str
) -> None:
    with pytest.raises(kind, match=message):
        refuse_as_leader(snapshot_with(edit), node)


def test_any_healthy_member_can_become_the_leader() -> None:
    for node in NAMES:
        refuse_as_leader(snapshot_with(), node)


def test_leadership_goes_to_the_most_caught_up_voter() -> None:
    last = captured("healthy").etcd.statuses["cp1"].applied
    assert (
        next_leader(snapshot_with(member("cp2", applied=last - 20), member("cp3", applied=last - 10)), "cp1") == "cp3"
    )
    assert next_leader(snapshot_with(learner("cp3"), member("cp2", applied=last - 20)), "cp1") == "cp2"
    assert next_leader(snapshot_with(unreachable("cp2"), member("cp3", applied=10)), "cp1") == ""
    assert next_leader(snapshot_with(), "cp2") in {"cp1", "cp3"}


@cases(
    ("revision", "keep", "compacted", "expected"),
    [
        (None, 0, -1, 1993),
        (None, 100, -1, 1893),
        (None, 100, 1893, 0),
        (None, 5000, -1, 0),
        (1500, 0, -1, 1500),
        (1500, 0, 1600, 0),
        (1993, 0, 1600, 1993),
    ],
)
def test_compaction_keeps_as_many_revisions_as_requested(
    revision: int | None, keep: int, compacted: int, expected: int
) -> None:
    snapshot = snapshot_with(all_members(revision=1993, compacted=compacted))
    assert compaction(snapshot, revision=revision, keep=keep) == expected


def test_a_future_revision_cannot_be_compacted() -> None:
    with pytest.raises(UsageError, match=r"revision 2000 .* 1993"):
        compaction(snapshot_with(all_members(revision=1993)), revision=2000, keep=0)
