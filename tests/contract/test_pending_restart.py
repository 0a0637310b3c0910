"""A run interrupted between a unit's new files and its restart: the next one restarts it, or says so."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cpkit.paths import ansible_root
from tests.contract.ansible_module import Result, run_module

SYSTEMCTL = """#!/bin/sh
[ "$1" = show ] && printf 'ActiveState=active\\nUnitFileState=enabled\\nMainPID=0\\n' && exit 0
echo "$@" >> {log}
"""


class Node:
    """A node whose unit always runs, and the calls of its systemctl."""

    def __init__(self, folder: Path) -> None:
        self.log, self.pending, self.file = folder / "log", folder / "pending", folder / "file"
        tool = folder / "bin" / "systemctl"
        tool.parent.mkdir()
        tool.write_text(SYSTEMCTL.format(log=self.log))
        tool.chmod(0o755)
        self.path = f"{tool.parent}:/usr/bin:/bin"
        self.write_file("before", "restart")
        self.log.unlink()

    @property
    def mark(self) -> Path:
        return self.pending / "a.service.pending"

    @property
    def restarts(self) -> int:
        return self.log.read_text().count("restart") if self.log.exists() else 0

    def write_file(self, content: str, on_change: str, *, check: bool = False) -> Result:
        entry = {"path": str(self.file), "content": content, "mode": "0600", "owner": Path("/proc/self").owner()}
        return run_module(
            "cpkit_files",
            {"files": [entry], "unit": "a.service", "on_change": on_change},
            check=check,
            constants={"PENDING": str(self.pending)},
            path=self.path,
        )


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_a_change_restarts_once_and_leaves_no_mark(node: Node) -> None:
    assert node.write_file("after", "restart").changed
    assert (node.restarts, node.mark.exists()) == (1, False)
    assert not node.write_file("after", "restart").changed
    assert node.restarts == 1


def test_a_deferred_change_writes_the_files_and_leaves_the_restart_to_the_next_call(node):
    assert node.write_file("after", "defer").changed
    assert (node.file.read_text(), node.restarts, node.mark.exists()) == ("after", 0, True)
    assert node.write_file("after", "restart").changed
    assert (node.restarts, node.mark.exists()) == (1, False)


def test_a_rollback_can_leave_some_files_as_they_are(node, tmp_path):
    previous, other = tmp_path / "kept", tmp_path / "other"
    for path in (node.file, other):
        path.write_text("after")
        saved = previous / str(path).lstrip("/")
        saved.parent.mkdir(parents=True, exist_ok=True)
        saved.write_text("before")
    answer = run_module("cpkit_rollback", {"path": str(previous), "state": "restored", "skip": [str(other)]})
    assert answer.values["paths"] == [str(node.file)]
    assert (node.file.read_text(), other.read_text(), previous.exists()) == ("before", "after", False)


def test_a_missed_restart_is_made_up_for_although_the_files_are_right(node: Node) -> None:
    node.pending.mkdir(exist_ok=True)
    node.mark.touch()
    assert node.write_file("before", "restart", check=True).changed
    assert node.mark.exists()
    assert node.write_file("before", "restart").changed
    assert (node.restarts, node.mark.exists()) == (1, False)


def test_a_bootstrap_reports_a_missed_restart_and_leaves_the_unit_running(node: Node) -> None:
    node.pending.mkdir(exist_ok=True)
    node.mark.touch()
    refused = node.write_file("before", "refuse")
    assert "a.service was not restarted after its files changed" in refused.problem
    assert (node.restarts, node.mark.exists()) == (0, True)


def test_previous_files_are_removed_only_after_the_unit_has_restarted_with_them(node: Node, tmp_path: Path) -> None:
    previous = tmp_path / "kept"
    previous_file = previous / str(node.file).lstrip("/")
    previous_file.parent.mkdir(parents=True)
    previous_file.write_text("before")
    previous_file.chmod(0o600)
    node.file.write_text("after")
    node.pending.mkdir(exist_ok=True)
    node.mark.touch()
    tool = tmp_path / "bin" / "systemctl"
    tool.write_text(tool.read_text().replace('echo "$@"', f'echo "$@" $(cat {previous_file} {node.file})'))
    wanted = {"path": str(previous), "state": "restored", "restart": ["a.service"]}
    answer = run_module("cpkit_rollback", wanted, constants={"PENDING": str(node.pending)}, path=node.path)
    assert answer.values["paths"] == [str(node.file)]
    calls = node.log.read_text().splitlines()
    assert calls[0] == "daemon-reload beforebefore"
    assert any("restart" in line and line.endswith("beforebefore") for line in calls[1:]), calls
    assert (previous.exists(), node.mark.exists()) == (False, False)


SYSTEMCTL_SHOW = """#!/bin/sh
[ "$1" = show ] && printf 'ActiveState=active\\nUnitFileState={enabled}\\nMainPID={pid}\\n' && exit 0
exit 0
"""


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    """A running process with flags."""
    flags = ["--keep=3", "--level=info", "--gates=InitialCorruptCheck=false"]  # as after a restore
    with subprocess.Popen([sys.executable, "-c", "input()", *flags], stdin=subprocess.PIPE) as run:
        yield run
        run.kill()


@pytest.mark.parametrize(
    ("flags", "enabled", "expected"),
    [
        ("--keep=3 \\\n  --level=info", "enabled", None),
        ("--level=info --keep=3", "enabled", None),
        ("--keep=5 \\\n  --level=info", "enabled", ("restart", "--keep")),
        ("--keep=3", "enabled", ("restart", "--level")),
        ("--keep=3 --level=$LEVEL", "enabled", None),
        ("--keep=3 --level=info", "disabled", ("enable", "")),
    ],
)
def test_a_process_whose_flags_differ_from_its_unit_file_is_found(
    tmp_path: Path, process: subprocess.Popen[bytes], flags: str, enabled: str, expected: tuple[str, str] | None
) -> None:
    tool = tmp_path / "bin" / "systemctl"
    tool.parent.mkdir()
    tool.write_text(SYSTEMCTL_SHOW.format(pid=process.pid, enabled=enabled))
    tool.chmod(0o755)
    file = tmp_path / "cpkit-a.service"
    flags += " --gates=InitialCorruptCheck=true"
    file.write_text(f"[Service]\nExecStart=python -c input() {flags}\nRestart=always\n")
    entry = {"path": str(file), "content": file.read_text(), "mode": f"{file.stat().st_mode & 0o777:04o}"}
    answer = run_module(
        "cpkit_files",
        {"files": [entry | {"owner": Path("/proc/self").owner()}], "unit": "cpkit-a.service"},
        check=True,
        constants={"PENDING": str(tmp_path / "pending"), "UNITS": str(tmp_path)},
        path=f"{tool.parent}:/usr/bin:/bin",
    )
    assert not answer.problem
    assert not answer.values["paths"]
    units = [(unit["action"], unit["why"].rpartition(": ")[2]) for unit in answer.values["units"]]
    assert units == ([expected] if expected else [])
    assert answer.changed == bool(expected)


def test_a_kernel_setting_that_was_reset_is_found_and_set_by_a_restart(node: Node, tmp_path: Path) -> None:
    setting = tmp_path / "sys" / "net" / "ipv4" / "ip_forward"
    setting.parent.mkdir(parents=True)
    shutil.copy(ansible_root() / "roles/kubelet/templates/kubelet.service.j2", tmp_path / "a.service")
    constants = {"PENDING": str(node.pending), "UNITS": str(tmp_path), "SETTINGS": str(tmp_path / "sys")}
    for value, why in (
        ("1", []),
        ("0", ["net.ipv4.ip_forward is 0, and a.service sets it to 1 when it starts"]),
    ):
        setting.write_text(f"{value}\n")
        wanted = {"unit": "a.service", "on_change": "restart"}
        answer = run_module("cpkit_files", wanted, constants=constants, path=node.path)
        assert [unit["why"] for unit in answer.values["units"]] == why
        assert node.restarts == len(why)


def test_a_load_balancer_without_an_interrupted_change_gives_no_warning(tmp_path: Path) -> None:
    root = ansible_root()
    server = {"add_host": {"name": "cp1", "groups": "control_plane"}}
    resume = {
        "import_role": {"name": f"{root}/roles/rollout", "tasks_from": "resume"},
        "vars": {"rollout_keep": f"{tmp_path}/before-change"},
    }
    play = {"hosts": "localhost", "connection": "local", "gather_facts": False, "tasks": [server, resume]}
    (tmp_path / "play.yml").write_text(json.dumps([play]))
    settings = {"ANSIBLE_CONFIG": f"{root}/playbooks/ansible.cfg", "ANSIBLE_PYTHON_INTERPRETER": sys.executable}
    program = str(Path(sys.executable).with_name("ansible-playbook"))
    argv = [program, "--inventory=localhost,", f"{tmp_path}/play.yml"]
    done = subprocess.run(argv, env=os.environ | settings, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Skipped" not in done.stdout + done.stderr
