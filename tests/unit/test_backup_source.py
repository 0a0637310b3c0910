import pytest

from cpkit.backup.archive import Hash
from cpkit.backup.source import choose_member, refuse_minority
from cpkit.backup.stopped import stopped_members
from cpkit.errors import Refused, Unreachable
from tests.unit.health_snapshots import Edit, Raw, captured, document, snapshot_with


def leader_of(raw: Raw) -> str:
    statuses = raw["etcd"]["statuses"]
    return next(str(name) for name, status in statuses.items() if status["leader"] == status["id"])


def followers(raw: Raw) -> list[str]:
    return [name for name in raw["etcd"]["statuses"] if name != leader_of(raw)]


def member_status(which: int, **fields: object) -> Edit:
    """Change the status of a follower, or of the leader (-1)."""

    def edit(raw: Raw) -> None:
        name = leader_of(raw) if which < 0 else followers(raw)[which]
        raw["etcd"]["statuses"][name].update(fields)

    return edit


def both_followers(**fields: object) -> tuple[Edit, Edit]:
    return member_status(0, **fields), member_status(1, **fields)


def test_the_follower_that_answers_fastest_is_preferred() -> None:
    names = followers(document("healthy")["snapshot"])
    for sooner in (0, 1):
        choice = choose_member(
            snapshot_with(
                member_status(sooner, seconds=0.1),
                member_status(1 - sooner, seconds=0.5),
                member_status(-1, seconds=0.0),
            )
        )
        assert choice.node == names[sooner]
        assert choice.quorum
        assert not choice.leader


@pytest.mark.parametrize(
    "fields",
    [
        {"learner": True},
        {"applied": 1},
        {"alarms": ["CORRUPT"]},
        {"error": "no answer"},
        {"linearizable": "no answer within 2 s"},
    ],
)
def test_an_unsuitable_follower_is_not_used(fields: dict[str, object]) -> None:
    assert not choose_member(snapshot_with(member_status(0, **fields))).leader
    assert (
        choose_member(snapshot_with(member_status(0, **fields))).node
        == choose_member(snapshot_with(member_status(0, error="gone"))).node
    )
    alone = choose_member(snapshot_with(*both_followers(**fields)))
    assert alone.leader
    assert alone.reason == "the leader, because no other voter is caught up"


def test_a_member_whose_hash_differs_from_the_majority_is_not_used() -> None:
    for which in (0, 1):
        snapshot = snapshot_with(member_status(which, hash=1))
        assert snapshot.etcd.statuses[choose_member(snapshot).node].hash != 1
    with pytest.raises(Refused, match="different data than the majority"):
        choose_member(snapshot_with(member_status(0, hash=1), member_status(1, hash=2), member_status(-1, hash=3)))


def test_hashes_after_different_compactions_are_not_compared() -> None:
    snapshot = snapshot_with(member_status(0, hash=1, compacted=77, seconds=0.0))
    assert snapshot.etcd.statuses[choose_member(snapshot).node].hash == 1


def test_without_quorum_the_most_advanced_member_is_used() -> None:
    lost: dict[str, object] = {"leader": "", "linearizable": "no leader"}
    snapshot = snapshot_with(
        member_status(0, applied=400, **lost), member_status(1, applied=450, **lost), member_status(-1, error="gone")
    )
    choice = choose_member(snapshot)
    assert not choice.quorum
    assert snapshot.etcd.statuses[choice.node].applied == 450
    assert "no quorum" in choice.reason
    elected = member_status(0, applied=400, terms=[9], **lost), member_status(1, applied=450, terms=[2], **lost)
    snapshot = snapshot_with(*elected, member_status(-1, error="gone"))
    assert snapshot.etcd.statuses[choose_member(snapshot).node].terms == (9,)


def test_a_member_is_found_in_every_captured_cluster() -> None:
    assert choose_member(captured("healthy")).quorum
    assert choose_member(captured("one_off")).quorum
    assert not choose_member(captured("two_off")).quorum
    frozen = captured("etcd_frozen")
    assert not frozen.etcd.statuses[choose_member(frozen).node].error


def test_without_an_answering_member_the_source_is_unknown_not_refused() -> None:
    with pytest.raises(Unreachable, match="is unreachable"):
        choose_member(snapshot_with(member_status(-1, error="gone"), *both_followers(error="gone")))


def test_a_named_member_is_used_if_it_is_suitable() -> None:
    name = followers(document("healthy")["snapshot"])[1]
    assert choose_member(captured("healthy"), only=name).node == name
    with pytest.raises(Refused, match="is a learner"):
        choose_member(snapshot_with(member_status(1, learner=True)), only=name)
    with pytest.raises(Refused, match="not a control-plane node"):
        choose_member(captured("healthy"), only="lb1")


def test_a_source_in_the_minority_at_the_backups_revision_is_refused() -> None:
    def hashes(*values: int) -> list[Hash]:
        return [Hash(f"cp{number}", value, 5, 1) for number, value in enumerate(values, 1)]

    refuse_minority("cp1", hashes(7, 7, 8))
    refuse_minority("cp1", [*hashes(7), Hash("cp2", 8, 5, 2)])  # compacted elsewhere, so its hash cannot be compared
    refuse_minority("cp9", hashes(7, 8, 9))  # its own hash is unknown
    for values in ((8, 7, 7), (7, 8), (7, 8, 9)):
        with pytest.raises(Refused, match="at revision 5 differs"):
            refuse_minority("cp1", hashes(*values))


def test_the_data_of_members_that_do_not_run_counts_only_if_none_answers() -> None:
    def silent(raw: Raw) -> None:
        for name in ("cp1", "cp2", "cp3"):
            raw["etcd"]["statuses"][name] = {"error": "no answer"}
            raw["nodes"][name]["host"]["units"]["etcd"].update(state="activating", sub="start")

    def lost(raw: Raw) -> None:
        raw["nodes"]["cp2"]["host"]["etcd_data"] = False

    def busy(raw: Raw) -> None:
        """It runs, and was only too slow to answer."""
        raw["nodes"]["cp1"]["host"]["units"]["etcd"].update(state="active", sub="running")

    assert stopped_members(captured("healthy")) == {}
    assert [*stopped_members(snapshot_with(silent))] == ["cp1", "cp2", "cp3"]
    assert [*stopped_members(snapshot_with(silent), "cp2")] == ["cp2"]
    assert [*stopped_members(snapshot_with(silent, lost))] == ["cp1", "cp3"]
    assert stopped_members(snapshot_with(silent, busy)) == {}


def test_a_member_of_kubeadms_runs_on_while_it_waits_for_the_others() -> None:
    def silent(raw: Raw) -> None:
        raw["etcd"]["statuses"]["cp1"] = {"error": "no answer"}

    def waits(raw: Raw) -> None:
        del raw["nodes"]["cp1"]["served"]["2379"]

    one = "kubeadm/one_node"
    assert stopped_members(snapshot_with(silent, of=one)) == {}
    assert [*stopped_members(snapshot_with(silent, waits, of=one))] == ["cp1"]
