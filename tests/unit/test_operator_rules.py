"""What the operator reports, and when it acts."""

import re
import shlex
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from cpkit.errors import Exit, UsageError
from cpkit.health.checks import judge
from cpkit.operations.operator import manifests
from cpkit.operator.commands import CommandFailed
from cpkit.operator.metrics import Metrics
from cpkit.operator.rules import (
    RENEW,
    UPGRADE,
    Change,
    Condition,
    Due,
    Retry,
    backup_status,
    compare_backups,
    control_plane_status,
    count_expiring,
    deleted_in_cascade,
    in_window,
    is_pending,
    last_time,
    missed_run,
    next_change,
    retry_delay,
    unread_status,
    upgrading,
    with_times,
)
from cpkit.pki.leaves import DAY
from cpkit.snapshot.leaves import DueLeaf
from cpkit.snapshot.model import Snapshot
from cpkit.versions import Version
from tests.unit.cases import cases
from tests.unit.health_snapshots import Raw, captured, certificate, snapshot_with, unreachable

NOW = datetime(2031, 5, 6, 3, 30, tzinfo=UTC)  # a Tuesday
NIGHT = {"start": "0 2 * * *", "hours": 4, "timeZone": "UTC"}
WEEKEND = {"start": "0 2 * * 6", "hours": 4, "timeZone": "UTC"}
SPEC: dict[str, Any] = {"kubernetesVersion": "1.37.2", "maxUnavailable": 2, "maintenanceWindows": [], "paused": False}
IDLE = upgrading("Idle")


def status(snapshot: Snapshot, change: Condition = IDLE) -> dict[str, Any]:
    return control_plane_status(snapshot, judge(snapshot), change, {"appliedVersion": "1.36.3"}, 3, NOW)


def conditions(snapshot: Snapshot) -> dict[str, str]:
    return {condition["type"]: condition["status"] for condition in status(snapshot)["conditions"]}


def test_the_status_answers_what_a_person_on_call_asks() -> None:
    healthy = status(captured("healthy"))
    assert (healthy["members"], healthy["mayFail"], healthy["appliedVersion"]) == ("3/3", 1, "1.36.3")
    assert conditions(captured("healthy")) == {
        "Healthy": "True",
        "FaultTolerant": "True",
        "CertificatesValid": "True",
        "Upgrading": "False",
    }
    one_off = status(captured("one_off"))
    assert (one_off["members"], one_off["mayFail"]) == ("2/3", 0)
    assert conditions(captured("one_off"))["FaultTolerant"] == "False"
    assert conditions(captured("one_off"))["Healthy"] != "True"
    lost = {condition["type"]: condition for condition in status(captured("two_off"))["conditions"]}
    assert lost["FaultTolerant"]["message"] == "etcd has no quorum"


def test_what_cannot_be_read_is_unknown() -> None:
    seen = conditions(snapshot_with(*map(unreachable, captured("healthy").nodes)))
    assert {name for name, known in seen.items() if known == "Unknown"} == {
        "Healthy",
        "FaultTolerant",
        "CertificatesValid",
    }


def test_nodes_that_cannot_be_asked_leave_no_condition_as_it_was() -> None:
    before = status(captured("healthy"))
    now = unread_status("there is no Secret", IDLE, before, 4, NOW)
    assert (now["message"], now["members"]) == ("there is no Secret", "3/3")
    assert {condition["type"]: condition["status"] for condition in now["conditions"]} == {
        "Healthy": "Unknown",
        "FaultTolerant": "Unknown",
        "CertificatesValid": "Unknown",
        "Upgrading": "False",
    }


FAILED = upgrading("Failed", "no disk")


@cases(
    ("name", "change", "expected"),
    [
        ("healthy", upgrading("Done", "upgraded"), "3 voters"),
        ("healthy", upgrading(UPGRADE, "etcd on cp1", now=True), "etcd on cp1"),
        ("healthy", FAILED, "no disk"),
        ("one_off", FAILED, "cp3: "),
        ("one_off", upgrading(UPGRADE, "etcd on cp1", now=True), "etcd on cp1"),
    ],
)
def test_the_message_is_what_somebody_has_to_know_first(name: str, change: Condition, expected: str) -> None:
    assert status(captured(name), change)["message"].startswith(expected)


def test_a_condition_keeps_its_time_until_its_status_changes() -> None:
    first = with_times([Condition("Healthy", "True", "A", "a")], [], 1, NOW)
    later = with_times([Condition("Healthy", "True", "B", "b")], first, 2, NOW + timedelta(hours=1))
    assert (later[0]["message"], later[0]["observedGeneration"]) == ("b", 2)
    assert later[0]["lastTransitionTime"] == first[0]["lastTransitionTime"] == "2031-05-06T03:30:00Z"
    changed = with_times([Condition("Healthy", "False", "C", "c")], later, 2, NOW + timedelta(hours=2))
    assert changed[0]["lastTransitionTime"] == "2031-05-06T05:30:00Z"


@cases(
    ("windows", "hour", "opened"),
    [
        ([], 12, True),
        ([NIGHT], 1, False),
        ([NIGHT], 2, True),
        ([NIGHT], 5, True),
        ([NIGHT], 6, False),
        ([WEEKEND], 3, False),
        ([WEEKEND, NIGHT], 3, True),
        ([NIGHT | {"timeZone": "Asia/Tokyo"}], 17, True),  # 2 in the morning there
        ([NIGHT | {"start": "0 23 * * *"}], 1, True),  # since yesterday
    ],
)
def test_a_window_is_open_for_its_hours(windows: list[dict[str, Any]], hour: int, opened: bool) -> None:
    assert in_window(windows, NOW.replace(hour=hour, minute=0)) is opened


def test_of_missed_runs_the_last_is_caught_up_once() -> None:
    spec = {"schedule": "0 * * * *", "timeZone": "UTC", "suspend": False}
    due = missed_run(spec, NOW - timedelta(days=3), NOW)
    assert due == NOW.replace(minute=0)
    assert missed_run(spec, due, NOW) is None
    assert missed_run(spec, due, NOW + timedelta(minutes=30)) == due + timedelta(hours=1)
    assert missed_run(spec | {"suspend": True}, NOW - timedelta(days=3), NOW) is None


@cases(
    ("schedule", "store", "status", "hours", "pending"),
    [
        ("1", "s3://a", {"phase": "Retrying"}, 1, True),
        ("1", "s3://a", {}, 1, True),
        ("1", "s3://a", {"phase": "Failed"}, 1, False),
        ("1", "s3://a", {"phase": "Retrying", "backup": "a"}, 1, False),  # only the answer was lost
        ("1", "s3://a", {"phase": "Retrying"}, 13, False),
        ("1", "s3://b", {"phase": "Retrying"}, 1, False),  # the schedule was corrected since
        ("2", "s3://a", {}, 1, False),
    ],
)
def test_a_backup_that_is_still_tried_stands_for_the_runs_after_it(
    schedule: str, store: str, status: dict[str, str], hours: int, pending: bool
) -> None:
    created = (NOW - timedelta(hours=hours)).isoformat()
    meta = {"ownerReferences": [{"kind": "BackupSchedule", "uid": "1"}], "creationTimestamp": created}
    backup = {"metadata": meta, "spec": {"store": "s3://a"}, "status": status}
    assert is_pending(backup, schedule, {"store": store}, NOW) is pending


@cases(("schedule", "zone"), [("61 * * * *", "UTC"), ("0 * * * *", "Mars/Olympus"), ("0 * * * *", "../etc")])
def test_an_impossible_schedule_is_explained(schedule: str, zone: str) -> None:
    with pytest.raises(UsageError):
        last_time(schedule, zone, NOW)


@cases(
    ("spec", "applied", "due", "failed", "expected"),
    [
        ({}, "", Due(), (), UPGRADE),
        ({}, "1.37.2", Due(), (), None),
        ({}, "1.36.3", Due(), (UPGRADE,), "Failed"),
        ({}, "1.36.3", Due(3), (), RENEW),
        ({}, "1.36.3", Due(3), (RENEW,), UPGRADE),
        ({}, "1.37.2", Due(3), (RENEW,), "Failed"),
        ({}, "1.37.2", Due(), (RENEW, UPGRADE), None),  # neither is asked for any more
        ({"kubernetesVersion": ""}, "", Due(), (), None),
        ({"paused": True}, "", Due(3, urgent=True), (), "Paused"),
        ({"paused": True}, "1.37.2", Due(), (), None),
        ({"maintenanceWindows": [NIGHT]}, "", Due(), (), UPGRADE),
        ({"maintenanceWindows": [WEEKEND]}, "", Due(), (), "OutsideWindow"),
        ({"maintenanceWindows": [WEEKEND]}, "", Due(3), (), "OutsideWindow"),
        ({"maintenanceWindows": [WEEKEND]}, "", Due(3, urgent=True), (), RENEW),
        (
            {"maintenanceWindows": [WEEKEND]},
            "1.37.2",
            Due(3, running=frozenset({Version.parse("1.37.2")})),
            (),
            "OutsideWindow",
        ),
        ({"maintenanceWindows": [NIGHT | {"start": "61 * * * *"}]}, "", Due(), (), "InvalidWindow"),
        (
            {"maintenanceWindows": [WEEKEND]},
            "",
            Due(running=frozenset({Version.parse("1.36.3"), Version.parse("1.37.2")}), begun=True),
            (),
            UPGRADE,
        ),
        (  # somebody has upgraded by hand
            {"maintenanceWindows": [WEEKEND]},
            "",
            Due(running=frozenset({Version.parse("1.37.2")})),
            (),
            "OutsideWindow",
        ),
        ({}, "", Due(running=frozenset({Version.parse("1.37.2")})), (), UPGRADE),
        ({}, "", Due(running=frozenset({Version.parse("1.37.3")})), (), "Refused"),
        ({}, "", Due(alone=True), (), "Refused"),
        ({}, "", Due(alone=True, running=frozenset({Version.parse("1.37.2")})), (), UPGRADE),  # which has nothing to do
        ({}, "", Due(3, alone=True), (), RENEW),
    ],
)
def test_what_is_due_is_changed_unless_it_has_to_wait(
    spec: dict[str, Any], applied: str, due: Due, failed: tuple[str, ...], expected: str | None
) -> None:
    change = next_change(SPEC | spec, applied, due, dict.fromkeys(failed, FAILED), NOW)
    assert (change.reason if change else None) == expected
    assert isinstance(change, Change) == (expected in {RENEW, UPGRADE})


def test_only_certificates_that_expire_are_renewed_unasked() -> None:
    def age(raw: Raw, days: float = 1) -> None:
        held = certificate(raw, "cp1", "/apiserver.crt")
        held["not_before"], held["not_after"] = raw["taken"] - 300 * DAY, raw["taken"] + days * DAY

    def count(snapshot: Snapshot, days: float = 90) -> int:
        certificate = next(cert for cert in snapshot.nodes["cp1"].certificates if cert.path.endswith("/apiserver.crt"))
        differs = DueLeaf(
            "cp1", "apiserver", certificate.fingerprint, certificate.serial, "names what the inventory does not"
        )
        return count_expiring(snapshot, (differs, DueLeaf("cp2", "apiserver", "", "", "is missing")), days)

    assert (count(captured("healthy")), count(snapshot_with(age))) == (0, 1)
    month = snapshot_with(lambda raw: age(raw, days=30))
    assert (count(month), count(month, days=20)) == (1, 0)


def test_a_failed_change_waits_unless_the_spec_has_changed() -> None:
    retry = Retry(FAILED, 1, NOW + timedelta(minutes=1), generation=2)
    assert retry.waits(2, NOW)
    assert not retry.waits(3, NOW)
    assert not retry.waits(2, NOW + timedelta(minutes=1))


def test_retries_come_later_each_time_up_to_an_hour() -> None:
    delays = [retry_delay(failures).total_seconds() for failures in (1, 2, 3, 4, 7, 100)]
    assert delays == [60, 120, 240, 480, 3600, 3600]


def manifest(name: str, proven: bool = False) -> dict[str, Any]:
    at = {"at": "2031-05-06T03:00:00+00:00", "by": "me"}
    sizes = {"size": 1, "sha256": ""}
    return {
        "name": name,
        "created": at["at"],
        "revision": 7,
        "snapshot": sizes,
        "files": sizes,
        "verified": at,
        "proven": at if proven else None,
    }


def backup(name: str, **fields: Any) -> dict[str, Any]:
    backup_status = {"phase": "Completed", "backup": name, "store": "s3://a", "verified": "2031-05-06T03:00:00Z"}
    return {"metadata": {"name": name}, "spec": {}, "status": backup_status | fields}


def test_commands_and_manifests_take_any_text_as_one_word() -> None:
    store = "s3://backups/it's $(reboot)"
    assert shlex.split(backup_status(manifest("a"), store)["restore"])[4:6] == ["--store", store]
    image = "registry.example.org/cpkit:0.1 # {x: y}"
    deployment = next(
        document for document in YAML(typ="safe").load_all(manifests(image)) if document["kind"] == "Deployment"
    )
    assert deployment["spec"]["template"]["spec"]["containers"][0]["image"] == image


def test_backups_follow_what_is_in_their_store() -> None:
    ours = [backup("a"), backup("b"), backup("gone"), backup("elsewhere", store="s3://b")]
    changes = compare_backups(ours, [manifest("a"), manifest("b", proven=True), manifest("new")], "s3://a")
    assert [entry["name"] for entry in changes.create] == ["new"]
    assert [*changes.update] == ["b"]
    assert changes.delete == ("gone",)


def test_a_backup_that_is_being_taken_gets_no_second_object() -> None:
    running = {"metadata": {"name": "x"}, "spec": {}, "status": {"phase": "Running", "store": "s3://a"}}
    assert compare_backups([running], [manifest("new")], "s3://a").create == ()


ALIVE: dict[str, Any] = {"metadata": {"uid": "1"}}
LEAVING: dict[str, Any] = {"metadata": {"uid": "1", "deletionTimestamp": "2031-05-06T03:00:00Z"}}
REPLACED: dict[str, Any] = {"metadata": {"uid": "2"}}


@cases(
    ("owned", "schedules", "namespace", "verbs", "kept"),
    [
        (False, [], ALIVE, ["create"], False),
        (True, [ALIVE], ALIVE, ["create"], False),
        (True, [LEAVING], ALIVE, ["create"], True),
        (True, [REPLACED], ALIVE, ["create"], True),
        (True, [], ALIVE, ["create"], True),
        (False, [], LEAVING, ["create"], True),
        (False, [], ALIVE, ["delete", "get"], True),
    ],
)
def test_only_a_backup_that_was_itself_deleted_takes_its_data_along(
    owned: bool, schedules: list[dict[str, Any]], namespace: dict[str, Any], verbs: list[str], kept: bool
) -> None:
    owners = [{"kind": "BackupSchedule", "uid": "1"}] if owned else []
    assert deleted_in_cascade({"metadata": {"ownerReferences": owners}}, schedules, namespace, verbs) is kept


@cases(
    ("said", "message", "hint"),
    [
        ("Step …\nError: cp1: no disk\n  Free some.\n  Then again.\n", "cp1: no disk", "Free some. Then again."),
        ("Traceback\nKeyError: 'x'\n", "KeyError: 'x'", ""),
        ("", "the command gave no reason", ""),
    ],
)
def test_the_error_of_a_command_is_what_it_wrote_last(said: str, message: str, hint: str) -> None:
    failed = CommandFailed(Exit.REFUSED, said)
    assert (failed.code, failed.message, failed.hint) == (Exit.REFUSED, message, hint)


@pytest.mark.parametrize("name", ["operator.md", "grafana-dashboard.json"])
def test_alerts_and_dashboard_ask_for_metrics_that_exist(name: str) -> None:
    metrics, snapshot = Metrics(), captured("healthy")
    metrics.publish_health(snapshot, judge(snapshot))
    metrics.publish_backups("s3://a", [manifest("a", proven=True)])
    named = re.findall(r"\bcpkit_\w+", (Path(__file__).parents[2] / "docs" / name).read_text())
    assert named
    assert set(named) <= set(re.findall(r"^cpkit_\w+", str(metrics), re.MULTILINE))


def test_the_first_failure_of_a_controller_is_an_increase() -> None:
    assert 'controller="backups",outcome="failed"} 0\n' in str(Metrics())
