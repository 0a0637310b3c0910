"""Every command can be called, and the confirmation of a plan."""

import io
import json
import os
import pty
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer import Context
from typer.main import get_command

from cpkit.cli.app import COMMAND_GROUPS, COMMANDS, app
from cpkit.cli.console import confirm_by_name, confirm_with, run_view
from cpkit.errors import Exit, Refused
from cpkit.paths import ansible_root
from tests.contract.cli import invoke


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_that_is_listed_exists(name: str) -> None:
    assert f"cpkit {name}" in invoke(app, name, "--help").stdout


def test_help_lists_each_command_once_under_its_task() -> None:
    sections = (text.partition(":\n") for text in invoke(app, "--help").stdout.split("\n\n"))
    listed = {title: re.findall(r"^  ([a-z-]+) ", body, re.MULTILINE) for title, _, body in sections}
    assert [name for title in COMMAND_GROUPS for name in listed[title]] == [*COMMANDS]


def commands_in(command: Any, name: str = "cpkit") -> dict[str, Any]:
    if not hasattr(command, "list_commands"):
        return {name: command}
    context = Context(command)
    below = (command.resolve_command(context, [subcommand]) for subcommand in command.list_commands(context))
    return {full: last for subname, one, _ in below for full, last in commands_in(one, f"{name} {subname}").items()}


def test_every_result_can_be_had_as_json(tmp_path: Path) -> None:
    without = {
        name
        for name, command in commands_in(get_command(app)).items()
        if "output" not in {p.name for p in command.params}
    }
    # These print a document, run another program, or never end.
    assert without == {
        f"cpkit {name}" for name in ("schema", "completion", "operator manifests", "operator run", "lab ssh")
    }
    said = json.loads(invoke(app, "backup", "key", str(tmp_path / "key"), "-o", "json").stdout)
    assert (said["recipient"][:4], said["identity"]) == ("age1", str(tmp_path / "key"))
    words = ("init", str(tmp_path / "new"), "--control-plane", "a=192.0.2.1", "--endpoint", "192.0.2.1", "-o", "json")
    assert Path(json.loads(invoke(app, *words).stdout)["inventory"], "hosts.yml").exists()


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_only_a_plan_that_the_user_agrees_to_is_carried_out(monkeypatch: pytest.MonkeyPatch) -> None:
    view = run_view()
    by_yes, by_name = confirm_with(view, yes=False), confirm_by_name(view, "prod", "")
    monkeypatch.setattr("sys.stdin", Terminal("y\nprod\nn\n\nstaging\n"))
    by_yes("the plan")
    by_name("the plan")
    for confirm in (by_yes, by_yes, by_name):
        with pytest.raises(Refused, match="not confirmed"):
            confirm("the plan")


def cpkit(*words: str, folder: Path | None = None, **variables: str) -> "subprocess.CompletedProcess[str]":
    """Run the command without a terminal."""
    argv, environment = [str(Path(sys.executable).with_name("cpkit")), *words], os.environ | variables
    return subprocess.run(
        argv, input="", cwd=folder, env=environment, start_new_session=True, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ("helth", 2, "Did you mean 'health'?"),
        ("help node replace", 0, "--abandon-data"),
        ("version", 0, "Kubernetes 1.37."),
        ("completion fish", 0, "complete --command cpkit"),
        ("rotate-certs --help", 0, "--pause-before-distrust / --distrust-now"),
        ("health -i example -K", 2, "Set ansible_become_password"),
        ("gate before cp9 -i example", 2, "'cp9' is not a node"),
        ("upgrade plan -i example --to 1.2", 2, "Kubernetes 1.2 is not supported"),
        ("etcd move-leader wk1 -i example", 2, "'wk1' is not an etcd member"),
        ("init new --control-plane a=192.0.2.1 --worker a=192.0.2.2 --endpoint 192.0.2.1", 2, "duplicate host name a"),
    ],
)
def test_a_newcomer_is_helped(words: str, code: int, said: str, folder: Path) -> None:
    done = cpkit(*words.split(), folder=folder, COLUMNS="80")
    assert (done.returncode, said in done.stdout + done.stderr) == (code, True), done.stdout + done.stderr


@pytest.mark.parametrize("words", ["etcd move-leader cp2 -i example", "etcd alarms --disarm -i example"])
def test_a_small_change_asks_on_a_terminal_and_nowhere_else(words: str, folder: Path) -> None:
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(terminal) as screen:
        keys.write(b"n\n")
        argv = [str(Path(sys.executable).with_name("cpkit")), *words.split()]
        asked = subprocess.run(argv, cwd=folder, stdin=screen, stdout=screen, stderr=subprocess.PIPE, check=False)
    assert (asked.returncode, b"Continue?" in asked.stderr) == (Exit.REFUSED, True), asked.stderr
    assert cpkit(*words.split(), folder=folder).returncode == Exit.UNKNOWN


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with the example inventory, whose ssh connects nowhere."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    shutil.copytree(ansible_root() / "inventories", tmp_path / "inventories")
    with (tmp_path / "inventories/example/group_vars/all.yml").open("a") as file:
        file.write("ansible_ssh_common_args: -o ProxyCommand=false\n")
    return tmp_path


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("health -i ex", ["example"]),
        ("node remove -i example wk", ["wk1", "wk2"]),
        ("backup show -i example l", ["latest"]),
    ],
)
def test_tab_offers_inventories_nodes_and_backups(line: str, offered: list[str], folder: Path) -> None:
    typed = {"COMP_WORDS": f"cpkit {line}", "COMP_CWORD": str(len(line.split()))}
    assert cpkit(folder=folder, _CPKIT_COMPLETE="complete_bash", **typed).stdout.split() == offered
