"""`make test-due`, run on a small repository whose units take no time."""

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from cpkit.waiting import wait_for
from tests import due

ROOT = Path(__file__).parents[2]
LONG_AGO = "2020-01-01T00:00:00+00:00"


class Repository:
    def __init__(self, path):
        self.path = path
        (path / "tests/e2e").mkdir(parents=True)
        (path / ".gitignore").write_text(".venv\ndist\n__pycache__\n.pytest_cache\n")
        (path / "pytest.ini").write_text("[pytest]\nmarkers = long\n")
        pytest_binary = Path(sys.executable).with_name("pytest")
        (path / "Makefile").write_text(f"upgrade-artifacts:\n\tmkdir -p .venv/bin; ln -sf {pytest_binary} .venv/bin\n")
        self.git("init", "--quiet")

    def git(self, *words):
        return due.git("-C", self.path, "-c", "user.name=test", "-c", "user.email=test@example.org", *words)

    def write(self, name, body="assert True", minutes=1):
        marker = f"pytestmark = pytest.mark.long(minutes={minutes})"
        text = f"import os, time, pytest\n{marker}\ndef test_it():\n    {body}\n"
        (self.path / f"tests/e2e/test_{name}.py").write_text(text)

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "--quiet", "--message=Add units")
        return self.git("rev-parse", "--short", "HEAD")

    def run(self, *words):
        command = [sys.executable, due.__file__, *words]
        return subprocess.run(command, cwd=self.path, capture_output=True, text=True, timeout=300, check=False)

    @property
    def record(self):
        path = self.path / due.RECORD
        return json.loads(path.read_text()) if path.exists() else {}


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)


def test_the_oldest_units_that_fit_run_on_head_and_only_whole_passes_are_recorded(repository):
    repository.write("old", "assert os.environ['CPKIT_TEST_ROUND'] == '4'")
    repository.write("new")
    repository.write("broken", "assert False")
    repository.write("skipping", "pytest.skip()")
    repository.write("huge", minutes=500)
    last = {"commit": "abc", "date": LONG_AGO, "seconds": 1, "count": 4}
    (repository.path / due.RECORD).write_text(json.dumps({"old": last, "deleted": last}))
    commit = repository.commit()
    repository.write("new", "assert False")  # not committed
    done = repository.run("--minutes=10")
    assert done.returncode == 1, done.stdout + done.stderr
    started = [line.partition(":")[0] for line in done.stdout.splitlines() if commit in line]
    assert started == ["broken", "new", "skipping", "old"]
    passes = {name: (last["commit"], last["count"]) for name, last in repository.record.items()}
    assert passes == {"new": (commit, 1), "old": (commit, 5)}
    overdue = [line.split()[0] for line in repository.run("--list").stdout.splitlines() if line.endswith("overdue")]
    assert overdue == ["broken", "skipping", "huge"]


def test_a_named_unit_is_stopped_at_the_deadline_and_not_recorded(repository):
    repository.write("endless", "time.sleep(1000)")
    repository.commit()
    assert repository.run("--minutes=0.03", "endless").returncode == 0
    assert not repository.record
    assert repository.run("mistyped").returncode == 1
    assert repository.run().returncode == 2


def test_a_unit_with_a_failure_before_the_deadline_is_reported_as_failed(repository, monkeypatch):
    repository.write("both", "assert False\ndef test_next():\n    open('hangs', 'w'); time.sleep(1000)")
    monkeypatch.chdir(repository.path)
    due.LOGS.mkdir(parents=True)
    due.prepare_copy(repository.commit())

    def time_when_it_hangs():
        wait_for((due.COPY / "hangs").exists, bool, timeout=120, pause=0.05)
        return 0

    monkeypatch.setattr(due, "time", SimpleNamespace(monotonic=time_when_it_hangs))
    assert due.run_unit(due.find_units(due.COPY)[0], deadline=0) == "failed"


def test_every_lab_test_is_in_make_test_or_in_a_unit():
    files = {
        str(path.relative_to(ROOT)) for kind in ("e2e", "molecule") for path in ROOT.glob(f"tests/{kind}/test_*.py")
    }
    units = due.find_units(ROOT)
    assert files - {unit.path for unit in units} == {"tests/e2e/test_journey.py"}
    assert len({unit.name for unit in units}) == len(units)
