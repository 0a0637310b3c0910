from dataclasses import replace
from datetime import UTC, datetime, timedelta

from hypothesis import given, settings
from hypothesis import strategies as st

from cpkit.backup.archive import Manifest, Name, Verification, parse_name
from cpkit.backup.catalog import newest_first
from cpkit.backup.retention import Retention, reasons_to_keep
from tests.unit.manifests import make_manifest

NOON = datetime(2031, 3, 15, 12, tzinfo=UTC)


def backup(days: float, *, revision: int = 0, proven: bool = False, cluster_id: str = "a", name: str = "") -> Manifest:
    created, revision = NOON - timedelta(days=days), revision or int(100_000 - days * 100)
    proof = Verification(created, "somebody") if proven else None
    named = {"name": name} if name else {}
    return make_manifest(created, revision, cluster_id=cluster_id, proven=proof, **named)


def kept_ages(backups: list[Manifest], retention: Retention) -> list[float]:
    """Return the ages, in days, of the backups that are kept."""
    return [(NOON - backup.created) / timedelta(days=1) for backup in kept_backups(backups, retention)]


def kept_backups(backups: list[Manifest], retention: Retention) -> list[Manifest]:
    return [backup for backup, reasons in reasons_to_keep(backups, retention) if reasons]


def test_the_newest_backups_are_kept() -> None:
    assert kept_ages([backup(day, proven=True) for day in range(10)], Retention(last=3)) == [0, 1, 2]


def test_the_newest_backup_of_each_day_is_kept() -> None:
    every_six_hours = [backup(quarter / 4, proven=True) for quarter in range(40)]
    # At noon, and the last before each midnight.
    assert kept_ages(every_six_hours, Retention(daily=3)) == [0, 0.75, 1.75]


def test_days_without_a_backup_do_not_count() -> None:
    assert kept_ages([backup(day, proven=True) for day in (0, 7, 30)], Retention(daily=3)) == [0, 7, 30]


def test_weeks_begin_on_monday_and_months_on_the_first() -> None:
    every_day = [backup(day, proven=True) for day in range(90)]  # the newest is a Saturday's
    assert kept_ages(every_day, Retention(weekly=3)) == [0, 6, 13]
    assert kept_ages(every_day, Retention(monthly=3)) == [0, 15, 43]


def test_the_newest_proven_backup_is_kept_although_newer_ones_are_only_verified() -> None:
    backups = [backup(0), backup(1), backup(2, proven=True), backup(3, proven=True)]
    decisions = reasons_to_keep(backups, Retention(last=1))
    assert [reasons for _, reasons in decisions] == [["last", "newest"], [], ["newest drilled"], []]


def test_without_a_proven_backup_the_newest_is_kept() -> None:
    assert kept_ages([backup(0), backup(1)], Retention()) == [0]


def test_a_wrong_clock_does_not_hide_the_newest_backup() -> None:
    ahead = backup(-300, revision=50, proven=True)
    newest = backup(0, revision=100, proven=True)
    behind = backup(9000, revision=101, proven=True)
    assert newest_first([ahead, newest, behind]) == (behind, newest, ahead)
    assert kept_backups([ahead, newest, behind], Retention(last=1)) == [behind]


def test_backups_of_a_recreated_cluster_are_newer_whatever_their_revision() -> None:
    before, after = backup(1, revision=10**9, cluster_id="z"), backup(0, revision=5, cluster_id="b")
    assert newest_first([before, after]) == (after, before)


backups = st.lists(
    st.tuples(
        st.integers(-100, 20_000),
        st.integers(1, 30),
        st.booleans(),
        st.sampled_from("ab"),
    ),
    max_size=30,
).map(
    lambda rows: [
        backup(hours / 24, revision=revision, proven=proven, cluster_id=cluster, name=f"backup {number}")
        for number, (hours, revision, proven, cluster) in enumerate(rows)
    ]
)
rules = st.builds(Retention, st.integers(0, 5), st.integers(0, 5), st.integers(0, 5), st.integers(0, 5))


@settings(max_examples=40)
@given(backups, rules)
def test_any_rules_keep_what_they_promise_and_the_newest_backup(
    manifests: list[Manifest], retention: Retention
) -> None:
    decisions = reasons_to_keep(manifests, retention)
    ordered = newest_first(manifests)
    assert [backup for backup, _ in decisions] == list(ordered)
    kept = kept_backups(manifests, retention)
    assert bool(kept) == bool(manifests)
    always = [*ordered[: retention.last], *ordered[:1], *[backup for backup in ordered if backup.proven][:1]]
    assert all(backup in kept for backup in always)
    days = {backup.created.date() for backup in manifests}
    daily = {backup.created.date() for backup, reasons in decisions if "daily" in reasons}
    assert daily == set(sorted(days, reverse=True)[: retention.daily])
    assert len(kept) <= retention.last + retention.daily + retention.weekly + retention.monthly + 2


def with_growing_revisions(manifests: list[Manifest]) -> list[Manifest]:
    """Give backups revisions that grow with time."""
    ordered = sorted(manifests, key=lambda backup: backup.created)
    return [replace(backup, revision=number) for number, backup in enumerate(ordered, 1)]


@settings(max_examples=40)
@given(backups.map(with_growing_revisions), rules)
def test_pruning_again_removes_nothing_more(manifests: list[Manifest], retention: Retention) -> None:
    kept = kept_backups(manifests, retention)
    assert kept_backups(kept, retention) == kept


@settings(max_examples=40)
@given(backups, rules, st.integers(0, 3))
def test_larger_counts_never_remove_more(manifests: list[Manifest], retention: Retention, more: int) -> None:
    wider = Retention(retention.last + more, retention.daily + more, retention.weekly + more, retention.monthly + more)
    assert {backup.name for backup in kept_backups(manifests, retention)} <= {
        backup.name for backup in kept_backups(manifests, wider)
    }


@settings(max_examples=40)
@given(
    st.from_regex(r"[a-z0-9]([a-z0-9-]{0,20}[a-z0-9])?", fullmatch=True),
    st.datetimes(datetime(2000, 1, 1), datetime(9999, 1, 1), timezones=st.just(UTC)),  # noqa: DTZ001
    st.integers(1, 2**63),
)
def test_names_can_be_parsed(cluster: str, created: datetime, revision: int) -> None:
    name = Name(cluster, created.replace(microsecond=0), revision)
    assert parse_name(str(name)) == parse_name(f"{name}.db.age") == parse_name(f"{name}.json") == name


def test_other_file_names_are_no_backups() -> None:
    for text in (
        "",
        "prod",
        "prod-20310101T000000Z",
        "prod-20311301T000000Z-r1",
        "x/prod-20310101T000000Z-r1",
        "latest",
    ):
        assert parse_name(text) is None
