"""An etcd that takes longer to start than systemd waits for it."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from queue import Queue

import pytest

from cpkit.operations.nodes import membership
from cpkit.output.progress import TextView
from cpkit.runs.run import Meter
from tests.contract.ansible_module import Result, run_module
from tests.contract.sshd import Sshd

# Each call to start etcd times out until `attempts` of them are over. Meanwhile the process goes on: it has a turn.
SYSTEMCTL = """#!/bin/sh
cd {root}
[ "$1" = show ] && printf 'ActiveState=%s\\nUnitFileState=enabled\\nMainPID={pid}\\n' $(cat state) && exit 0
case $1 in start|restart) ;; *) exit 0;; esac
echo "$1" >> calls
[ $(wc -l < calls) -gt {attempts} ] && echo active > state && exit 0
echo > turn && cat done > /dev/null
echo "Job for etcd.service timed out." >&2
exit 1
"""
MEMBER = """
import os, sys
while True:
    open("turn").read()
    with open("data", "wb") as file:
        file.write(bytes(int(sys.argv[1])))
        os.fsync(file.fileno())
    open("done", "w").close()
"""


class Machine:
    """A node whose etcd is starting."""

    def __init__(self, root: Path, *, copies: int, attempts: int) -> None:
        self.root = root
        for pipe in ("turn", "done"):
            subprocess.run(["mkfifo", root / pipe], check=True)
        self.member = subprocess.Popen([sys.executable, "-c", MEMBER, str(copies)], cwd=root)
        (root / "state").write_text("activating")
        tool = root / "bin" / "systemctl"
        tool.parent.mkdir()
        tool.write_text(SYSTEMCTL.format(root=root, pid=self.member.pid, attempts=attempts))
        tool.chmod(0o755)

    def start_etcd(self, content: str = "") -> Result:
        entry = {"path": str(self.root / "file"), "content": content, "mode": "0600", "owner": self.root.owner()}
        return run_module(
            "cpkit_files",
            {"unit": "etcd.service", "files": [entry] if content else []},
            constants={"PENDING": str(self.root / "pending"), "PATIENCE": 0.0},
            path=f"{self.root}/bin:/usr/bin:/bin",
        )

    @property
    def calls(self) -> list[str]:
        return (self.root / "calls").read_text().split()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    made: list[Machine] = []
    yield made
    for machine in made:
        machine.member.kill()
        machine.member.wait()


def test_a_member_that_copies_its_data_is_waited_for(tmp_path: Path, machines: list[Machine]) -> None:
    machines.append(Machine(tmp_path, copies=2 << 20, attempts=3))
    assert not machines[0].start_etcd().problem
    assert machines[0].calls == ["start"] * 4


def test_a_member_that_makes_no_progress_is_reported(tmp_path: Path, machines: list[Machine]) -> None:
    machines.append(Machine(tmp_path, copies=10, attempts=3))
    assert "etcd.service did not start: Job for etcd.service timed out." in machines[0].start_etcd().problem
    assert len(machines[0].calls) < 3


def test_a_member_that_still_starts_with_earlier_files_is_restarted(tmp_path: Path, machines: list[Machine]) -> None:
    machines.append(Machine(tmp_path, copies=10, attempts=0))
    assert machines[0].start_etcd("new").changed
    assert machines[0].calls == ["restart"]


class Terminal(TextView):
    """A terminal, and what it shows."""

    def __init__(self) -> None:
        super().__init__()
        self.shown = Queue[str]()

    def status(self, text: str) -> None:
        self.shown.put(text)


def test_what_a_joining_member_has_received_is_shown(
    server: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "SIZE_INTERVAL", 0.01)
    snap, terminal = tmp_path / "member" / "snap", Terminal()
    snap.mkdir(parents=True)
    (snap / "tmp1").write_bytes(bytes(3_000_000))
    with membership.show_copy(server.node(), str(tmp_path), Meter(terminal, 9_000_000)):
        assert terminal.shown.get(timeout=10).startswith("3 of 9 MB")
