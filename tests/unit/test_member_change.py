"""Adding, removing and replacing members never loses quorum, in every state of one to seven members."""

from collections.abc import Iterable
from functools import cache
from itertools import combinations, combinations_with_replacement, product

import pytest

from cpkit.errors import Refused
from cpkit.health.quorum import (
    MOST,
    Member,
    Membership,
    State,
    format_stages,
    joining,
    leaving,
    replacing,
    warn_if_even,
    with_member,
    without_member,
)
from tests.unit.test_quorum import NAMES, voters, with_silent

H, S, K, L = State.HEALTHY, State.SILENT, State.SICK, State.LEARNER
SIZES = range(1, MOST + 1)
# A sick voter counts as a silent one does (test_quorum), so three states are all there are.
STATES = (H, S, L)
sizes = pytest.mark.parametrize("size", SIZES)


@cache
def memberships(size: int) -> tuple[Membership, ...]:
    """Return every membership of this size."""
    return possible(product(STATES, repeat=size))


def memberships_without_order(size: int) -> tuple[Membership, ...]:
    """Return one membership for each combination of states: enough where every choice of names is tried."""
    return possible(combinations_with_replacement(STATES, size))


def possible(states: Iterable[tuple[State, ...]]) -> tuple[Membership, ...]:
    """Return the memberships with these states that etcd allows: at most one learner, and a voter."""
    memberships = (voters(*state) for state in states if state.count(L) <= 1)
    return tuple(members for members in memberships if members.voters)


def keeps_quorum(membership: Membership) -> bool:
    return membership.has_quorum


@sizes
def test_removing_a_member_keeps_quorum_at_each_stage_and_is_refused_only_otherwise(size: int) -> None:
    for members in memberships(size):
        for name in NAMES[:size]:
            after = without_member(members, name)
            may = members.has_quorum and bool(after.voters) and after.has_quorum
            try:
                stages = leaving(members, [name])
            except Refused:
                assert not may, (members, name)
            else:
                assert may, (members, name)
                assert stages[-1].members.members == after.members
                assert all(keeps_quorum(stage.members) for stage in stages)


@sizes
def test_removing_several_members_leaves_a_quorum_of_the_original_voters(size: int) -> None:
    for members in memberships_without_order(size):
        for count in range(2, size + 1):
            for names in combinations(NAMES[:size], count):
                try:
                    stages = leaving(members, names)
                except Refused:
                    continue
                removed_voters = [member for member in members.voters if member.name in names]
                assert all(keeps_quorum(stage.members) for stage in stages)
                if len(removed_voters) > 1:
                    assert len(members.voters) - len(removed_voters) >= members.quorum
                order = [stage.what.removeprefix("without ") for stage in stages[1:]]
                states = {member.name: member.state for member in members.members}
                healthy = [states[name] is H for name in order]
                assert healthy == sorted(healthy), "unhealthy members are removed first"


@sizes
def test_adding_a_member_keeps_quorum_at_each_stage_even_if_it_fails_in_a_degraded_cluster(
    size: int,
) -> None:
    for members in memberships(size):
        if len(members.voters) != size:
            continue
        try:
            stages = joining(members, ["new"])
        except Refused:
            degraded = len(members.healthy) < size
            assert (
                not members.has_quorum or size == MOST or (degraded and not with_member(members, "new", S).has_quorum)
            )
            continue
        assert [len(stage.members.voters) for stage in stages] == [size, size + 1]
        assert all(keeps_quorum(stage.members) for stage in stages)
        if len(members.healthy) < size:
            assert with_silent(stages[-1].members, ("new",)).has_quorum


@sizes
def test_a_replacement_keeps_quorum_at_each_stage_and_the_number_of_voters(size: int) -> None:
    for members in memberships(size):
        for dead in (member for member in members.voters if member.state is S):
            try:
                stages = replacing(members, dead.name)
            except Refused:
                continue
            assert all(keeps_quorum(stage.members) for stage in stages)
            assert len(stages[-1].members.voters) == len(members.voters)
            assert stages[-1].members.fault_tolerance >= members.fault_tolerance


def test_a_dead_member_of_three_can_be_replaced_and_no_other_added() -> None:
    members = voters(H, H, S)
    assert [stage.words for stage in replacing(members, "cp3")] == [
        "3 voters, 2 healthy, quorum 2: tolerates no failure",
        "2 voters, 2 healthy, quorum 2: tolerates no failure",
        "3 voters, 3 healthy, quorum 2: tolerates 1 failure",
    ]
    with pytest.raises(Refused, match=r"cp3 is unhealthy.*2 of 4.*needs 3"):
        joining(members, ["cp4"])
    with pytest.raises(Refused, match=r"without cp1, 1 of 2 .*needs 2"):
        leaving(members, ["cp1"])


def test_two_of_five_members_can_be_removed_together_but_not_two_of_three() -> None:
    with pytest.raises(Refused, match=r"2 of 3 voters"):
        leaving(voters(H, H, H), ["cp2", "cp3"])
    assert [stage.what for stage in leaving(voters(H, H, H, H, H, leader="cp4"), ["cp4", "cp5"])] == [
        "now",
        "without cp5",
        "without cp4",
    ]


def test_an_interrupted_replacement_resumes_from_the_members_state() -> None:
    two_members = voters(H, H)
    assert [stage.what for stage in replacing(two_members, "cp3")] == ["now", "with cp3"]
    learner = Membership((*two_members.members, Member("cp3", L)))
    assert [stage.what for stage in joining(learner, ["cp3"])] == ["now", "with cp3"]
    assert [stage.what for stage in joining(voters(H, H, H), ["cp3"])] == ["now"]
    with pytest.raises(Refused, match="one learner at a time"):
        joining(learner, ["cp4"])


def test_the_last_member_cannot_be_removed_and_no_eighth_added() -> None:
    with pytest.raises(Refused, match="last etcd member"):
        leaving(voters(H), ["cp1"])
    with pytest.raises(Refused, match="maximum is 7"):
        joining(voters(*[H] * 7), ["cp8"])


def test_an_even_number_of_members_is_warned_of() -> None:
    assert [bool(warn_if_even(count)) for count in SIZES] == [False, True, False, True, False, True, False]


def test_stages_are_printed_in_columns() -> None:
    assert format_stages(joining(voters(H), ["cp2", "cp3"])) == [
        "  now       1 voter, 1 healthy, quorum 1: tolerates no failure",
        "  with cp2  2 voters, 2 healthy, quorum 2: tolerates no failure",
        "  with cp3  3 voters, 3 healthy, quorum 2: tolerates 1 failure",
    ]
