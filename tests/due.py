"""Run the long test units that passed longest ago, on a clean copy of HEAD, and record their passes.

A unit is a test file with `pytestmark = pytest.mark.long(minutes=N)`.
"""

import argparse
import fcntl
import json
import math
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

RECORD = Path("tests/passed.json")
COPY = Path(".venv/due")  # kept between runs, because it has its own virtual environment
LOGS = Path("dist/test-due")
MARKER = re.compile(r"^pytestmark = .*\bmark\.long\(minutes=(\d+)\)", re.MULTILINE)
OVERDUE = timedelta(days=7)
TEARDOWN_TIMEOUT = 180  # seconds for an interrupted unit to delete its lab


@dataclass(frozen=True)
class Pass:
    """The last time a whole unit passed."""

    commit: str
    date: str
    seconds: int
    count: int  # total passes; kill loops use it to rotate their kill points


@dataclass(frozen=True)
class Unit:
    name: str
    path: str
    estimate: int  # minutes on a slow machine
    last: Pass | None

    @property
    def minutes(self) -> float:
        return self.last.seconds / 60 if self.last else self.estimate

    @property
    def overdue(self) -> bool:
        return self.last is None or datetime.now(UTC) - datetime.fromisoformat(self.last.date) > OVERDUE


def git(*words: str | Path) -> str:
    return subprocess.run(["git", *words], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def read_record() -> dict[str, Pass]:
    return {name: Pass(**last) for name, last in json.loads(RECORD.read_text()).items()} if RECORD.exists() else {}


def find_units(root: Path) -> list[Unit]:
    """List the units of a checkout: those that never passed first, shortest first, then by the age of the last pass."""
    record, units = read_record(), []
    for path in root.glob("tests/*/test_*.py"):
        if marker := MARKER.search(path.read_text()):
            name = path.stem.removeprefix("test_")
            units.append(Unit(name, str(path.relative_to(root)), int(marker[1]), record.get(name)))
    return sorted(units, key=lambda unit: (unit.last.date if unit.last else "", unit.minutes, unit.name))


def record_pass(unit: Unit, commit: str, seconds: float, existing: set[str]) -> None:
    """Write one line per unit, so that records from two branches merge."""
    now = datetime.now(UTC).isoformat(timespec="seconds")
    record = read_record() | {unit.name: Pass(commit, now, round(seconds), unit.last.count + 1 if unit.last else 1)}
    lines = [f'  "{name}": {json.dumps(asdict(last))}' for name, last in sorted(record.items()) if name in existing]
    RECORD.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def print_list(units: list[Unit]) -> None:
    width = max(len(unit.name) for unit in units)
    print(f"{'UNIT':{width}}  MINUTES  LAST PASS")
    for unit in units:
        last = f"{unit.last.date[:10]} at {unit.last.commit}" if unit.last else "never"
        print(f"{unit.name:{width}}  {math.ceil(unit.minutes):7}  {last}{', overdue' if unit.overdue else ''}")
    overdue = [unit for unit in units if unit.overdue]
    print(f"{len(overdue)} of {len(units)} units are overdue, about {sum(one.minutes for one in overdue):.0f} minutes.")


def prepare_copy(commit: str) -> None:
    """Check out the commit, and install and build what its tests need."""
    if not (COPY / ".git").exists():
        git("init", "--quiet", COPY)
    git("-C", COPY, "fetch", "--quiet", Path.cwd(), "HEAD")
    git("-C", COPY, "checkout", "--quiet", "--force", "--detach", commit)
    git("-C", COPY, "clean", "--quiet", "--force", "-d")
    with (LOGS / "setup.log").open("w") as log:
        if subprocess.run(["make", "-C", COPY, "upgrade-artifacts"], stdout=log, stderr=log, check=False).returncode:
            sys.exit(f"Cannot set up the copy of HEAD. See {log.name}")


def run_unit(unit: Unit, deadline: float) -> str:
    """Run a unit in the copy; return passed, failed, skipped (some of its tests) or stopped (at the deadline)."""
    binaries, report = (COPY / ".venv/bin").absolute(), (LOGS / f"{unit.name}.xml").absolute()
    environment = os.environ | {
        "PATH": f"{binaries}{os.pathsep}{os.environ['PATH']}",
        "CPKIT_TEST_ROUND": str(unit.last.count if unit.last else 0),
    }
    command = [binaries / "pytest", "-v", "-rA", "--maxfail=3", "--durations=0", f"--junitxml={report}", unit.path]
    report.write_text("")  # pytest writes it when it ends, also after an interrupt
    with (LOGS / f"{unit.name}.log").open("w") as log:
        # In its own process group, so that it gets exactly one interrupt and can finish its teardown.
        process = subprocess.Popen(
            command, cwd=COPY, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
        )
        try:
            process.wait(None if math.isinf(deadline) else deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            stop(process)
            return "failed" if re.search("<(failure|error) ", report.read_text()) else "stopped"
        finally:
            stop(process)
    if process.returncode:
        return "failed"
    return "skipped" if "<skipped" in report.read_text() else "passed"


def stop(process: "subprocess.Popen[bytes]") -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGINT)
        try:
            process.wait(TEARDOWN_TIMEOUT)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print("Its lab may still be running. See: cpkit lab list")


def run_due(names: list[str], minutes: float) -> bool:
    """Run the named units, or else those that fit in the time; return whether none failed."""
    deadline, commit = time.monotonic() + minutes * 60, git("rev-parse", "--short", "HEAD")
    prepare_copy(commit)
    units = {unit.name: unit for unit in find_units(COPY)}
    if unknown := sorted(set(names) - set(units)):
        sys.exit(f"Not a unit in HEAD: {', '.join(unknown)}. See: make test-due LIST=1")
    outcomes = []
    for unit in (units[name] for name in names or units):
        began = time.monotonic()
        fits, current = began + unit.minutes * 60 <= deadline, unit.last and unit.last.commit == commit
        if began >= deadline or (not names and (current or not fits)):
            continue
        print(f"{unit.name}: running at {commit}, about {math.ceil(unit.minutes)} min", flush=True)
        outcome, seconds = run_unit(unit, deadline), time.monotonic() - began
        outcomes.append(outcome)
        if outcome == "passed":
            record_pass(unit, commit, seconds, set(units))
        print(f"{unit.name}: {outcome} after {seconds / 60:.1f} min, log in {LOGS / unit.name}.log", flush=True)
    print(f"{outcomes.count('passed')} of {len(outcomes)} units passed." if outcomes else "No unit is due that fits.")
    if "passed" in outcomes:
        print(f"Commit {RECORD}.")
    return not {"failed", "skipped"} & set(outcomes)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.due", description=__doc__)
    parser.add_argument("units", nargs="*", help="run these units instead of the ones that are due")
    parser.add_argument("--minutes", type=float, default=math.inf, help="a unit that is still running then is stopped")
    parser.add_argument("--list", action="store_true", help="show the last pass of each unit, and run nothing")
    arguments = parser.parse_args()
    if arguments.list:
        print_list(find_units(Path()))
        return
    if not arguments.minutes > 0 or (math.isinf(arguments.minutes) and not arguments.units):
        parser.error("say how long to run or which units: make test-due MINUTES=50, or UNITS='faults restore'")
    # A shell starts background jobs with SIGINT ignored, and pytest would inherit that.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    LOGS.mkdir(parents=True, exist_ok=True)
    with (LOGS / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            sys.exit(0 if run_due(arguments.units, arguments.minutes) else 1)
        except BlockingIOError:
            sys.exit("make test-due is already running in this checkout.")
        except KeyboardInterrupt:
            sys.exit(130)


if __name__ == "__main__":
    main()
