"""A unit that ends at its first start, as what it needs comes late, is awaited while systemd starts it again."""

from pathlib import Path

import pytest

from tests.contract.ansible_module import Result, run_module

# Each start is a line in `starts`, and fails while there are fewer than `enough`.
SYSTEMCTL = """#!/bin/sh
cd {folder}
case $1 in
show) printf 'ActiveState=%s\\nUnitFileState=enabled\\nMainPID=0\\n' "$(cat state)" ;;
start)
    echo >> starts
    [ "$(wc -l < starts)" -ge {enough} ] && echo active > state && exit
    echo {failed} > state
    echo "Job for $2 failed" >&2
    exit 1 ;;
esac
"""


def start_unit(folder: Path, *, enough: int, failed: str, patience: float = 30) -> tuple[Result, int]:
    """Start a unit with a systemctl like this, and return how often it was started."""
    (folder / "systemctl").write_text(SYSTEMCTL.format(folder=folder, enough=enough, failed=failed))
    (folder / "systemctl").chmod(0o755)
    (folder / "state").write_text("inactive")
    constants = {"PENDING": str(folder), "PATIENCE": patience}
    result = run_module("cpkit_files", {"unit": "a.service"}, constants=constants, path=str(folder))
    return result, len((folder / "starts").read_text().splitlines())


@pytest.mark.parametrize("failed", ["activating", "deactivating"])
def test_a_unit_that_systemd_starts_again_is_awaited(tmp_path: Path, failed: str) -> None:
    result, starts = start_unit(tmp_path, enough=3, failed=failed)
    assert (result.problem, starts) == ("", 3)


@pytest.mark.parametrize(("failed", "patience"), [("failed", 30), ("activating", 0)])
def test_a_unit_that_stays_down_is_a_failure(tmp_path: Path, failed: str, patience: float) -> None:
    result, starts = start_unit(tmp_path, enough=99, failed=failed, patience=patience)
    assert "a.service did not start: Job for a.service failed" in result.problem
    assert starts == 1


BATCH_SYSTEMCTL = """#!/bin/sh
cd {folder}
case $1 in
show) [ -e $2.running ] && state=active || state=inactive; printf 'ActiveState=%s\\nUnitFileState=enabled\\n' $state ;;
start) echo "$@" $(ls *.conf) >> calls ;;
esac
"""


def start_batch(folder, **second):
    (folder / "systemctl").write_text(BATCH_SYSTEMCTL.format(folder=folder))
    (folder / "systemctl").chmod(0o755)
    entry = {"content": "", "mode": "0600", "owner": Path("/proc/self").owner()}
    batch = [{"unit": name, "files": [entry | {"path": f"{folder}/{name}.conf"}]} for name in "abc"]
    batch[1] |= second
    return run_module("cpkit_files", {"batch": batch}, constants={"PENDING": str(folder)}, path=str(folder))


def test_a_batch_writes_all_files_then_starts_its_units_together_and_awaits_them_in_order(tmp_path):
    result = start_batch(tmp_path, ready_command=["true"])
    assert [(unit["unit"], unit["action"]) for unit in result.values["units"]] == [(name, "start") for name in "abc"]
    calls = (tmp_path / "calls").read_text().replace(" a.conf b.conf c.conf", "").splitlines()
    assert calls == ["start --no-block a b c", "start a", "start b", "start c"]


def test_a_batch_fails_at_the_first_unit_that_is_not_ready(tmp_path):
    assert start_batch(tmp_path, ready_command=["false"], timeout=0).problem.startswith("b ")
    assert "start c" not in (tmp_path / "calls").read_text()


def test_a_batch_changes_nothing_if_one_running_unit_refuses_a_change(tmp_path):
    (tmp_path / "b.running").touch()
    assert start_batch(tmp_path).problem.startswith("b ")
    assert not [*tmp_path.glob("*.conf"), *tmp_path.glob("calls")]
