"""A run's directory, journal and lock."""

import json
import os
import re
import stat
import time
from pathlib import Path
from typing import Any

import pytest

from cpkit.errors import CpkitError, Exit, Locked
from cpkit.runs.history import unfinished_target
from cpkit.runs.run import Run, open_run, user_and_host

pytestmark = pytest.mark.usefixtures("state_home")


def lines(run: Run) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (run.directory / "run.jsonl").read_text().splitlines()]


def test_a_run_has_its_own_directory_for_its_owner_alone(state_home: Path) -> None:
    with open_run("prod", "bootstrap") as run:
        assert run.directory.parent == state_home / "clusters" / "prod" / "runs"
        assert re.fullmatch(r"\d{8}T\d{6}\.\d{3}Z-bootstrap", run.directory.name)
        assert stat.S_IMODE(run.directory.stat().st_mode) == 0o700
        assert stat.S_IMODE((state_home / "clusters/prod/lock").stat().st_mode) == 0o600


def test_events_are_written_at_once_and_in_order() -> None:
    with open_run("prod", "bootstrap") as run:
        with run.step("one"):
            assert [line["event"] for line in lines(run)] == ["begun", "started"]
        run.write("plan", path=Path("/x"))
        events = lines(run)
    assert [line["event"] for line in events] == ["begun", "started", "done", "plan"]
    assert events[0] | {"at": 0} == {
        "at": 0,
        "event": "begun",
        "operation": "bootstrap",
        "owner": user_and_host(),
        "pid": os.getpid(),
    }
    assert events[3]["path"] == "/x"


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(CpkitError("no"), "failed"), (KeyboardInterrupt(), "interrupted"), (OSError(), "interrupted")],
)
def test_a_step_records_its_outcome(error: BaseException, outcome: str) -> None:
    with open_run("prod", "bootstrap") as run:
        with pytest.raises(type(error)), run.step("one"):
            raise error
        assert lines(run)[-1]["event"] == outcome
        assert run.steps == [{"step": "one", "outcome": outcome, "seconds": run.steps[0]["seconds"]}]


def test_an_error_is_recorded_with_its_hint() -> None:
    with open_run("prod", "bootstrap") as run:
        with pytest.raises(CpkitError), run.step("one"):
            raise CpkitError("disk is full", node="cp1", hint="Make room.")
        error = lines(run)[-2]
    assert (error["event"], error["message"], error["hint"]) == ("error", "cp1: disk is full", "Make room.")


def test_the_report_has_the_steps_and_further_results() -> None:
    with open_run("prod", "bootstrap") as run:
        with run.step("one"):
            pass
        report = json.loads(run.report(changed=3).read_text())
        assert sorted(path.name for path in run.directory.iterdir()) == ["report.json", "run.jsonl"]
    assert (report["schema"], report["cluster"], report["operation"]) == (1, "prod", "bootstrap")
    assert (report["steps"][0]["step"], report["changed"]) == ("one", 3)


def test_a_second_run_is_refused_naming_who_holds_the_lock() -> None:
    with open_run("prod", "bootstrap"), pytest.raises(Locked) as refusal, open_run("prod", "upgrade"):
        pass
    assert refusal.value.code == Exit.LOCKED
    for words in ("prod", user_and_host(), "running bootstrap", f"process {os.getpid()}"):
        assert words in str(refusal.value)


def test_another_cluster_is_not_locked() -> None:
    with open_run("prod", "bootstrap"), open_run("test", "bootstrap") as run:
        assert run.cluster == "test"


def test_the_lock_is_released_even_after_an_unexpected_error() -> None:
    with pytest.raises(RuntimeError), open_run("prod", "bootstrap"):
        raise RuntimeError
    with open_run("prod", "bootstrap") as run:
        assert run.lock > 0


def test_an_unreadable_lock_file_does_not_block_a_run(state_home: Path) -> None:
    (state_home / "clusters/prod").mkdir(parents=True)
    (state_home / "clusters/prod/lock").write_text("{broken")
    with open_run("prod", "bootstrap"):
        assert json.loads((state_home / "clusters/prod/lock").read_text())["operation"] == "bootstrap"


@pytest.mark.parametrize("place", ["/proc/cpkit", "/dev/null"])
def test_no_run_begins_without_a_journal(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", place)
    with pytest.raises(CpkitError, match="cannot write a journal") as refusal, open_run("prod", "bootstrap"):
        pytest.fail("the run was begun")
    assert "Nothing was changed" in refusal.value.hint


def record_run(operation: str, *events: str) -> None:
    with open_run("prod", operation) as run:
        for event in events:
            run.write(event, what=f"{operation} {event}")


def test_the_target_of_an_unfinished_run_is_found_by_the_next() -> None:
    record_run("rotate", "target")
    with open_run("prod", "rotate") as now:
        target = unfinished_target("prod", "rotate")
        assert target is not None
        assert target["what"] == "rotate target"
        now.write("target", what="again")
        now.write("finished")
    assert unfinished_target("prod", "rotate") is None


def test_runs_without_a_target_and_other_operations_are_ignored() -> None:
    assert unfinished_target("prod", "rotate") is None
    record_run("rotate", "target")
    record_run("rotate")
    record_run("other-rotate", "target", "finished")
    target = unfinished_target("prod", "rotate")
    assert target is not None
    assert target["what"] == "rotate target"


def test_the_target_of_a_run_from_days_ago_is_no_longer_wanted(monkeypatch: pytest.MonkeyPatch) -> None:
    record_run("rotate", "target")
    later = time.time() + 2 * 24 * 3600
    monkeypatch.setattr(time, "time", lambda: later)
    assert unfinished_target("prod", "rotate") is None


def test_a_truncated_last_line_hides_no_target() -> None:
    record_run("rotate", "target")
    with open_run("prod", "rotate") as run:
        run.write("target", what="late")
        with (run.directory / "run.jsonl").open("a") as stream:
            stream.write('{"event": "finis')
    target = unfinished_target("prod", "rotate")
    assert target is not None
    assert target["what"] == "late"
