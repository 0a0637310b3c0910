"""Run a cpkit command in the background, follow its journal, and interrupt it."""

import fcntl
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import NamedTemporaryFile

from cpkit.errors import Exit
from cpkit.runs.run import ORPHAN_TIMEOUT
from tests.e2e.cluster import wait_until
from tests.e2e.journal import events_of
from tests.e2e.lab import TIMEOUT, Lab


@dataclass(frozen=True)
class Background:
    """A running command. It has its own process group, as in a terminal."""

    lab: Lab
    process: subprocess.Popen
    log: Path
    earlier_runs: list[Path]

    @property
    def output(self):
        return self.log.read_text()

    @property
    def events(self):
        """The journal events so far. A command can have several runs, for example a backup and an upgrade."""
        return events_of(*(run for run in self.lab.runs("*") if run not in self.earlier_runs))

    def wait_until(self, condition, poll=0.2):
        """Wait for a condition, and fail if the command ends first."""

        def reached():
            assert self.process.poll() is None, f"the command exited with {self.process.returncode}\n{self.output}"
            return condition()

        wait_until(reached, TIMEOUT, lambda: self.output, poll)

    def wait_for_journal(self, point):
        """Wait until `point(events)` is true."""
        self.wait_until(lambda: point(self.events), poll=0.05)

    def wait(self, timeout=TIMEOUT):
        """Return the exit code once the command has ended and its Ansible processes have released the local lock."""
        code = self.process.wait(timeout)
        with (self.lab.cluster_state / "lock").open() as lock:
            wait_until(lambda: _is_free(lock), ORPHAN_TIMEOUT, lambda: "Ansible outlived cpkit")
        assert "Traceback (most recent call last)" not in self.output, self.output
        return code

    def kill(self):
        self.process.kill()
        assert self.wait() == -signal.SIGKILL, self.output

    def press_ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)
        assert self.wait() == Exit.INTERRUPTED, self.output


def _is_free(lock):
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextmanager
def in_background(lab, *words):
    """Start a command against a lab's inventory. It is killed if it outlives the block."""
    command, earlier_runs = [sys.executable, "-m", "cpkit", *words, "-i", str(lab.inventory)], lab.runs("*")
    with NamedTemporaryFile() as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0)
        try:
            yield Background(lab, process, Path(log.name), earlier_runs)
        finally:
            process.kill()
            process.wait()


def kill_at(lab, point, *words):
    """Run a command, kill it as soon as `point(events)` is true, and return its journal events."""
    with in_background(lab, *words) as run:
        run.wait_for_journal(point)
        run.kill()
        return run.events
