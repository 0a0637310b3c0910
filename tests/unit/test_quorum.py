"""The invariants of quorum, each checked on every state of three and of five members."""

from dataclasses import replace
from functools import cache
from itertools import combinations, product

import pytest

from cpkit.etcd.client import MemberRow, MemberStatus
from cpkit.health.quorum import Member, Membership, State
from cpkit.snapshot.collect import etcd_facts
from cpkit.snapshot.etcd import Answer
from cpkit.text import join
from tests.unit.cases import cases

NAMES = ("cp1", "cp2", "cp3", "cp4", "cp5", "cp6", "cp7")


member_of = cache(Member)


def voters(*states: State, leader: str = "") -> Membership:
    return Membership(tuple(map(member_of, NAMES, states)), leader)


@cache
def memberships(size: int) -> tuple[Membership, ...]:
    """Return every combination of member states."""
    return tuple(voters(*states) for states in product(State, repeat=size))


def with_state(membership: Membership, name: str, state: State) -> Membership:
    members = tuple(member_of(name, state) if member.name == name else member for member in membership.members)
    return Membership(members, membership.leader)


def with_silent(membership: Membership, names: tuple[str, ...]) -> Membership:
    for name in names:
        membership = with_state(membership, name, State.SILENT)
    return membership


both_sizes = pytest.mark.parametrize("size", [3, 5])


@both_sizes
def test_any_two_quorums_share_a_voter(size: int) -> None:
    for membership in memberships(size):
        voters = [member.name for member in membership.voters]
        assert 2 * membership.quorum > len(voters)
        assert 2 * (membership.quorum - 1) <= len(voters)


@both_sizes
def test_stopping_a_member_that_may_be_stopped_leaves_a_quorum(size: int) -> None:
    for membership in memberships(size):
        for member in membership.voters:
            after = with_silent(membership, (member.name,))
            assert membership.may_stop(member.name) == after.has_quorum


@both_sizes
def test_a_learner_may_be_stopped_exactly_when_the_voters_have_quorum(size: int) -> None:
    for membership in memberships(size):
        for member in membership.members:
            if member.state is State.LEARNER:
                assert membership.may_stop(member.name) == membership.has_quorum


@both_sizes
def test_as_many_as_the_fault_tolerance_may_fail_and_not_one_more(size: int) -> None:
    for membership in memberships(size):
        names = [member.name for member in membership.healthy]
        if not membership.has_quorum:
            assert membership.fault_tolerance == 0
            continue
        spare = membership.fault_tolerance
        assert all(with_silent(membership, lost).has_quorum for lost in combinations(names, spare))
        assert not any(with_silent(membership, lost).has_quorum for lost in combinations(names, spare + 1))


@both_sizes
def test_without_quorum_nothing_may_be_stopped(size: int) -> None:
    for membership in memberships(size):
        if not membership.has_quorum:
            assert membership.stoppable == ()


@both_sizes
def test_silent_and_sick_count_the_same_because_unknown_is_not_healthy(size: int) -> None:
    for membership in memberships(size):
        for member in membership.members:
            if member.state is State.SICK:
                other = with_state(membership, member.name, State.SILENT)
                assert (other.quorum, other.fault_tolerance) == (membership.quorum, membership.fault_tolerance)
                assert set(other.stoppable) == set(membership.stoppable)


@both_sizes
def test_a_recovered_voter_never_forbids_what_was_allowed(size: int) -> None:
    for membership in memberships(size):
        for member in membership.voters:
            better = with_state(membership, member.name, State.HEALTHY)
            assert better.fault_tolerance >= membership.fault_tolerance
            # The recovered voter itself may now be needed; every other member stays stoppable.
            assert set(membership.stoppable) - set(better.stoppable) <= {member.name}


@both_sizes
def test_adding_a_learner_changes_no_answer(size: int) -> None:
    for membership in memberships(size):
        more = replace(membership, members=(*membership.members, Member("new", State.LEARNER)))
        assert (more.quorum, more.has_quorum) == (membership.quorum, membership.has_quorum)
        assert set(more.stoppable) - {"new"} == set(membership.stoppable)


@both_sizes
def test_the_leader_comes_last_and_changes_nothing_else(size: int) -> None:
    for membership, leader in product(memberships(size), NAMES[:size]):
        stoppable = replace(membership, leader=leader).stoppable
        assert set(stoppable) == set(membership.stoppable)
        if leader in stoppable:
            assert stoppable[-1] == leader


@both_sizes
def test_the_summary_says_no_quorum_exactly_when_there_is_none(size: int) -> None:
    for membership in memberships(size):
        words = membership.words()
        assert words.startswith("no quorum") == (not membership.has_quorum)
        assert ("to take down" in words) == membership.has_quorum
        assert all(member.name in words for member in membership.members if member.state in {State.SICK, State.SILENT})


H, S, L = State.HEALTHY, State.SILENT, State.LEARNER


@cases(
    ("membership", "words"),
    [
        (voters(H, H, H, leader="cp1"), "3 voters, 3 healthy: tolerates 1 failure; safe to take down: cp2"),
        (
            voters(H, H, S, leader="cp1"),
            "3 voters, 2 healthy: tolerates no failure (cp3 unreachable); none is safe to take down",
        ),
        (voters(H, S, S), "no quorum: 3 voters, 1 healthy, 2 needed (cp2 and cp3 unreachable)"),
        (voters(H, H, H, H, H, leader="cp3"), "5 voters, 5 healthy: tolerates 2 failures; safe to take down: cp1"),
        (voters(H, leader="cp1"), "1 voter, 1 healthy: tolerates no failure; none is safe to take down"),
        (voters(H, H, H, L), "3 voters, 3 healthy: tolerates 1 failure; safe to take down: cp4"),
        (voters(H, H, leader="cp1"), "2 voters, 2 healthy: tolerates no failure; none is safe to take down"),
        (voters(*[H] * 7, leader="cp7"), "7 voters, 7 healthy: tolerates 3 failures; safe to take down: cp1"),
    ],
)
def test_the_summary_names_tolerance_and_who_may_go_down(membership: Membership, words: str) -> None:
    assert membership.words() == words


def test_no_members_is_no_quorum() -> None:
    assert not Membership(()).has_quorum


@cases(("count", "quorum", "tolerance"), [(1, 1, 0), (2, 2, 0), (3, 2, 1), (4, 3, 1), (5, 3, 2), (7, 4, 3)])
def test_quorum_and_tolerance_follow_from_the_number_of_voters(count: int, quorum: int, tolerance: int) -> None:
    membership = voters(*[H] * count)
    assert (membership.quorum, membership.fault_tolerance) == (quorum, tolerance)


def test_names_are_joined_as_in_a_sentence() -> None:
    assert [join(NAMES[:n]) for n in range(4)] == ["", "cp1", "cp1 and cp2", "cp1, cp2 and cp3"]


def test_the_restored_cluster_counts_and_not_a_node_that_returns_with_old_data() -> None:
    rows = tuple(MemberRow(str(number), f"cp{number}", ()) for number in (1, 2, 3))
    revisions = {"cp1": ("old", 9_000), "cp2": ("new", 170_000_000), "cp3": ("new", 170_000_001)}
    answers = {
        name: Answer(MemberStatus(id=name, cluster=cluster, revision=revision), rows)
        for name, (cluster, revision) in revisions.items()
    }
    facts = etcd_facts(answers)
    assert [name for name, status in facts.statuses.items() if status.other_cluster] == ["cp1"]


def test_a_member_that_told_its_cluster_and_no_members_serves_no_other_one() -> None:
    told = MemberStatus(id="cp1", cluster="96d8", revision=7, error="did not answer in time")
    assert etcd_facts({"cp1": Answer(told)}).statuses["cp1"] == told
