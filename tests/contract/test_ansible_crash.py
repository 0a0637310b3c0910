"""A killed run leaves no processes, and holds its lock only until its last task has ended."""

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cpkit.errors import Locked
from cpkit.runs.run import open_run
from tests.contract.processes import descendants

RUN = """
import sys
from pathlib import Path
from cpkit import ansible
from cpkit.runs.run import open_run

root = Path(sys.argv[1])
with open_run("prod", "bootstrap") as run:
    play = ansible.Play(str(root / "play.yml"), root / "hosts")
    ansible.run(play, log=root / "log", on_event=lambda event: None, keep_open=(run.lock,))
"""
# Takes the lock, starts a worker that holds it for a moment, and waits to be killed.
ORPHAN = """
import subprocess, sys, time
from cpkit.runs.run import open_run

with open_run("prod", "bootstrap") as run:
    worker = subprocess.Popen(["sleep", sys.argv[1]], pass_fds=[run.lock], start_new_session=True)
    print(worker.pid, flush=True)
    time.sleep(60)
"""


pytestmark = pytest.mark.usefixtures("state_home")


@contextmanager
def run_program(text: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen([sys.executable, "-c", text, *arguments], stdout=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        if process.stdout:
            process.stdout.close()


def wait_for(path: Path, seconds: float = 30.0) -> None:
    deadline = time.monotonic() + seconds
    while not path.exists():
        assert time.monotonic() < deadline, f"{path} did not appear"
        time.sleep(0.02)


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def locked(state_home: Path) -> bool:
    descriptor = os.open(state_home / "clusters/prod/lock", os.O_RDWR)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def test_killing_cpkit_ends_ansible_and_releases_the_lock(tmp_path: Path, state_home: Path) -> None:
    started = tmp_path / "started"
    (tmp_path / "hosts").write_text(f"a ansible_connection=local ansible_python_interpreter={sys.executable}\n")
    (tmp_path / "play.yml").write_text(
        "- hosts: all\n  tasks:\n"
        f"    - {{name: Hang, ansible.builtin.command: sh -c 'touch {started}; exec sleep 5'}}\n"
        f"    - {{name: Next, ansible.builtin.command: touch {tmp_path}/next}}\n"
    )
    with run_program(RUN, str(tmp_path)) as process:
        wait_for(started)
        pids = descendants(process.pid)
        assert any(b"ansible-playbook" in Path(f"/proc/{pid}/cmdline").read_bytes() for pid in pids)
        with pytest.raises(Locked, match=f"process {process.pid}"), open_run("prod", "upgrade"):
            pass
        process.send_signal(signal.SIGKILL)
        process.wait()
    start = time.monotonic()
    with open_run("prod", "bootstrap"):
        assert time.monotonic() - start < 30
        assert not [pid for pid in pids if alive(pid)]
        assert not (tmp_path / "next").exists()
    assert not locked(state_home)


def test_the_lock_is_held_while_a_worker_of_a_killed_run_lives(state_home: Path) -> None:
    with run_program(ORPHAN, "5") as process:
        assert process.stdout
        worker = int(process.stdout.readline())
        process.send_signal(signal.SIGKILL)
        process.wait()
    assert alive(worker)
    assert locked(state_home)
    with open_run("prod", "bootstrap"):
        assert not alive(worker)
    assert not locked(state_home)
