"""Run ansible-playbook on local connections: events, secrets, and where a play stops."""

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from cpkit import ansible
from cpkit.ansible import Event, Outcome, Play
from cpkit.errors import CpkitError, Exit
from tests.contract.processes import descendants

SECRET = "never-to-be-seen-42"
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


@dataclass
class PlayResult:
    """The result of a play."""

    outcome: Outcome
    events: list[Event]
    log: str

    def states(self, task: str) -> dict[str, str]:
        """Return the state of a task on each host."""
        return {event["host"]: event["state"] for event in self.events if event.get("task") == task}


@dataclass
class Runner:
    """Runs plays below one directory."""

    root: Path
    events: list[Event] = field(default_factory=list)

    @property
    def log(self) -> Path:
        return self.root / "ansible.log"

    def play(self, text: str, *, hosts: str = "a b c", **options: Any) -> Play:
        """Write a playbook, and an inventory with local hosts in group `nodes`."""
        (self.root / "play.yml").write_text(text)
        lines = [
            "[nodes]",
            *hosts.replace(" ", "\n").splitlines(),
            "[nodes:vars]",
            "ansible_connection=local",
            f"ansible_python_interpreter={sys.executable}",
        ]
        (self.root / "hosts").write_text("\n".join(lines) + "\n")
        return Play(str(self.root / "play.yml"), self.root / "hosts", **options)

    def __call__(self, play: Play, on_event: Callable[[Event], None] = lambda _: None) -> PlayResult:
        def listen(event: Event) -> None:
            self.events.append(event)
            on_event(event)

        outcome = ansible.run(play, log=self.log, on_event=listen)
        return PlayResult(outcome, self.events, self.log.read_text())


@pytest.fixture
def run(tmp_path: Path) -> Runner:
    return Runner(tmp_path)


# Events.


def test_each_task_is_reported_as_it_happens_and_counted_at_the_end(run: Runner) -> None:
    reported_early: list[bool] = []
    marker = run.root / "finished"

    def on_event(event: Event) -> None:
        if event.get("task") == "Ping":
            reported_early.append(not marker.exists())

    ran = run(
        run.play(
            f"""
- name: First
  hosts: nodes
  tasks:
    - {{name: Ping, ansible.builtin.command: "true", changed_when: false}}
    - {{name: Change, ansible.builtin.command: "true"}}
    - {{name: Not here, ansible.builtin.command: "true", when: inventory_hostname == 'a'}}
    - {{name: Finish, ansible.builtin.command: touch {marker}, changed_when: false}}
""",
            hosts="a b",
        ),
        on_event,
    )
    assert [event["name"] for event in ran.events if event["event"] == "play"] == ["First"]
    assert [event["name"] for event in ran.events if event["event"] == "task"] == [
        "Ping",
        "Change",
        "Not here",
        "Finish",
    ]
    assert ran.states("Ping") == {"a": "ok", "b": "ok"}
    assert ran.states("Change") == {"a": "changed", "b": "changed"}
    assert ran.states("Not here") == {"a": "changed", "b": "skipped"}
    assert reported_early == [True, True]
    assert ran.events[-1] == {"event": "exit", "code": 0}
    assert (ran.outcome.code, ran.outcome.changed, ran.outcome.failures) == (0, 3, ())
    assert ran.outcome.hosts["b"]["skipped"] == 1
    assert "PLAY RECAP" in ran.log


def test_text_from_a_node_is_never_a_template(run: Runner) -> None:
    text = """
- hosts: a
  gather_facts: false
  tasks:
    - name: Show
      ansible.builtin.assert: {that: "given.owner == '{' ~ '{ 1 + 1 }' ~ '}'"}
"""
    assert run(run.play(text, variables={"given": {"owner": "{{ 1 + 1 }}"}})).outcome.code == 0


@pytest.mark.parametrize("locale", ["C", "xx_XX.UTF-8"])
def test_a_play_runs_whatever_the_locale_is(run: Runner, monkeypatch: pytest.MonkeyPatch, locale: str) -> None:
    monkeypatch.setenv("LC_ALL", locale)
    text = "[{hosts: a, gather_facts: false, tasks: [{name: Ping, ansible.builtin.ping: {data: →}}]}]"
    assert run(run.play(text)).states("Ping") == {"a": "ok"}


def test_a_failure_names_the_task_the_host_and_the_reason(run: Runner) -> None:
    ran = run(
        run.play("""
- hosts: nodes
  tasks:
    - name: Break
      ansible.builtin.fail: {msg: the disk is full}
      when: inventory_hostname != 'b'
""")
    )
    error = ansible.failure(ran.outcome)
    assert ran.outcome.code == 2
    assert (error.node, error.message) == ("a", "Break: the disk is full (also on c)")
    assert error.code == Exit.FAILED


@pytest.mark.parametrize(("refusal", "code"), [("locked", Exit.LOCKED), ("refused", Exit.REFUSED)])
def test_a_task_says_which_kind_of_refusal_its_failure_is(run: Runner, refusal: str, code: Exit) -> None:
    task = {"name": "Whatever it is called", "fail": {"msg": "by somebody"}, "vars": {"lock__refusal": refusal}}
    error = ansible.failure(run(run.play(json.dumps([{"hosts": "a", "gather_facts": False, "tasks": [task]}]))).outcome)
    assert (error.code, str(error)) == (code, "a: by somebody")


def test_an_unreachable_host_is_unknown_not_failed(run: Runner) -> None:
    play = run.play("- {hosts: nodes, tasks: [{name: Ping, ansible.builtin.ping: }]}", hosts="a b")
    with play.inventory.open("a") as inventory:
        # With pipelining, Ansible reports a broken pipe instead of ssh's reason if ssh takes over 1 ms to exit.
        inventory.write(
            "[nodes]\nb ansible_connection=ssh ansible_host=127.0.0.1 ansible_port=1 ansible_pipelining=false\n"
        )
    ran = run(play)
    assert ran.outcome.code == 4
    assert ran.states("Ping") == {"a": "ok", "b": "unreachable"}
    error = ansible.failure(ran.outcome)
    assert (error.code, error.node) == (Exit.UNKNOWN, "b")
    assert "refused" in error.message


@pytest.mark.parametrize("broken", ["- hosts: [", "- {hosts: nodes, rolls: []}", "- {hosts: nodes, roles: [nowhere]}"])
def test_a_playbook_that_cannot_run_is_an_error_with_its_reason(run: Runner, broken: str) -> None:
    with pytest.raises(CpkitError, match=r"^ansible-playbook failed with exit code \d: .+") as error:
        run(run.play(broken))
    assert str(run.log) in error.value.hint


def test_without_cpkit_the_callback_prints_nothing_and_the_equivalent_command_works(run: Runner) -> None:
    play = run.play(
        "- {hosts: nodes, tasks: [{name: Ping, ansible.builtin.debug: {msg: '{{ word }}'}}]}",
        hosts="a",
        variables={"word": "two words & more"},
        check=True,
        diff=True,
        limit="a",
    )
    done = subprocess.run(
        ["sh", "-c", ansible.equivalent(play)],
        env=os.environ | {"PATH": PATH},
        capture_output=True,
        text=True,
        check=True,
    )
    assert "two words & more" in done.stdout
    assert '"event"' not in done.stdout + done.stderr


def processes_using(root: Path) -> list[str]:
    """Return the processes with this directory in their command line: Ansible, its workers and their commands."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            words = path.read_bytes().decode(errors="replace").split("\0")
            if any(str(root) in word for word in words):
                pids.append(f"{path.parent.name}: {' '.join(words)}")
    return pids


def test_interrupting_cpkit_ends_the_play(run: Runner) -> None:
    def on_event(event: Event) -> None:
        if event["event"] == "task":
            # A worker that is being forked finishes its task alone, and keeps the run's lock until then.
            deadline = time.monotonic() + 60
            while sum("sleep 60 || true" in pid for pid in processes_using(run.root)) < 3:
                assert time.monotonic() < deadline
                time.sleep(0.05)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(run.play(f"- {{hosts: nodes, tasks: [{{name: Hang, shell: sleep 60 || true {run.root}}}]}}"), on_event)
    deadline = time.monotonic() + 60
    while remaining := processes_using(run.root):
        assert time.monotonic() < deadline, remaining
        time.sleep(0.05)


# Secrets.


@pytest.mark.parametrize("fails", [True, False])
def test_a_task_with_no_log_shows_none_of_its_values(run: Runner, *, fails: bool) -> None:
    ran = run(
        run.play(
            f"""
- hosts: nodes
  tasks:
    - name: Handle a key
      ansible.builtin.command: sh -c 'echo $0 >&2; exit {int(fails)}' {{{{ secret }}}}
      no_log: true
""",
            hosts=f"a\tsecret={SECRET}",  # not in the playbook: Ansible quotes the lines of a task that failed
            diff=True,
        )
    )
    assert ran.states("Handle a key") == {"a": "failed" if fails else "changed"}
    assert SECRET not in repr(ran.events)
    assert SECRET not in ran.log


def test_a_diff_shows_the_content_of_public_files_and_not_of_secret_ones(run: Runner) -> None:
    owner = Path("/proc/self").owner()
    entry = f"mode: '0600', owner: {owner}"
    text = f"""
- hosts: nodes
  tasks:
    - name: Write files
      cpkit_files:
        files:
          - {{path: {run.root}/key, content: "{SECRET}", secret: true, {entry}}}
          - {{path: {run.root}/open, content: "in the open", {entry}}}
"""
    for check in (True, False):
        ran = run(run.play(text, hosts="a", check=check, diff=True))
        diffs = [event["diff"] for event in ran.events if event.get("diff")][-1]
        assert [diff["after"] for diff in diffs] == ["(secret, changed)\n", "in the open"]
        assert (run.root / "key").exists() is not check
    assert SECRET not in repr(ran.events)
    assert SECRET not in ran.log


FAKE_SUDO = """#!/usr/bin/env python3
import os, pathlib, sys
arguments = sys.argv[1:]
sys.stderr.write(arguments[arguments.index("-p") + 1]) if "-p" in arguments else None
sys.stderr.flush()
line = b""
while not line.endswith(b"\\n"):
    line += os.read(0, 1) or b"\\n"
pathlib.Path(__file__).with_name("received").write_bytes(line)
command = arguments[arguments.index("-u") + 2:]
os.execvp(command[0], command)
"""


def test_the_become_password_reaches_sudo_and_no_argument_environment_or_file(run: Runner) -> None:
    sudo = run.root / "sudo"
    sudo.write_text(FAKE_SUDO)
    sudo.chmod(0o755)
    proceed = run.root / "continue"
    play = run.play(
        f"""
- hosts: nodes
  become: true
  become_user: nobody
  vars: {{ansible_become_exe: {sudo}}}
  tasks:
    - {{name: Wait, ansible.builtin.wait_for: {{path: {proceed}, timeout: 40, sleep: 1}}}}
""",
        hosts="a",
        become_password=SECRET,
    )
    inspected: list[int] = []

    def on_event(event: Event) -> None:
        if event["event"] != "task":
            return

        def inspect() -> None:
            deadline = time.monotonic() + 30
            while not (run.root / "received").exists() and time.monotonic() < deadline:
                time.sleep(0.05)
            for pid in descendants(os.getpid()):
                for name in ("cmdline", "environ"):
                    assert SECRET.encode() not in Path(f"/proc/{pid}/{name}").read_bytes()
                inspected.append(pid)
            proceed.touch()

        threading.Thread(target=inspect, daemon=True).start()

    ran = run(play, on_event)
    assert ran.states("Wait") == {"a": "ok"}, ran.log
    assert len(inspected) > 1
    assert (run.root / "received").read_text() == SECRET + "\n"
    assert SECRET not in ran.log + repr(play) + ansible.equivalent(play) + repr(ran.events)
    assert "--ask-become-pass" in ansible.equivalent(play)


# Where a play stops.


def test_a_rescued_failure_is_reported_and_does_not_fail_the_play(run: Runner) -> None:
    ran = run(
        run.play(
            """
- hosts: nodes
  tasks:
    - block:
        - {name: Change, ansible.builtin.command: "false"}
        - {name: Not reached, ansible.builtin.command: "true"}
      rescue:
        - {name: Roll back, ansible.builtin.command: "true"}
""",
            hosts="a",
        )
    )
    assert (ran.states("Change"), ran.states("Not reached"), ran.states("Roll back")) == (
        {"a": "failed"},
        {},
        {"a": "changed"},
    )
    assert (ran.outcome.code, ran.outcome.hosts["a"]["rescued"], ran.outcome.failures) == (0, 1, ())


def test_one_node_at_a_time_stops_at_the_first_failure(run: Runner) -> None:
    ran = run(
        run.play("""
- hosts: nodes
  serial: 1
  tasks:
    - name: Change
      ansible.builtin.command: "{{ 'false' if inventory_hostname == 'b' else 'true' }}"
- hosts: nodes
  tasks: [{name: Next play, ansible.builtin.command: "true"}]
""")
    )
    assert ran.states("Change") == {"a": "changed", "b": "failed"}
    assert ran.outcome.code == 2
    assert "c" not in ran.outcome.hosts


def test_any_errors_fatal_stops_all_nodes_when_one_fails(run: Runner) -> None:
    ran = run(
        run.play("""
- hosts: nodes
  any_errors_fatal: true
  tasks:
    - name: Change
      ansible.builtin.command: "{{ 'false' if inventory_hostname == 'b' else 'true' }}"
    - {name: Continue, ansible.builtin.command: "true"}
- hosts: nodes
  tasks: [{name: Next play, ansible.builtin.command: "true"}]
""")
    )
    assert ran.states("Change") == {"a": "changed", "b": "failed", "c": "changed"}
    assert (ran.states("Continue"), ran.states("Next play")) == ({}, {})


def test_an_unreachable_node_stops_the_others_when_errors_are_fatal(run: Runner) -> None:
    play = run.play(
        """
- hosts: nodes
  any_errors_fatal: true
  tasks:
    - {name: Ping, ansible.builtin.ping: }
    - {name: Continue, ansible.builtin.ping: }
""",
        hosts="a b",
    )
    with play.inventory.open("a") as inventory:
        # With pipelining, Ansible reports a broken pipe instead of ssh's reason if ssh takes over 1 ms to exit.
        inventory.write(
            "[nodes]\nb ansible_connection=ssh ansible_host=127.0.0.1 ansible_port=1 ansible_pipelining=false\n"
        )
    ran = run(play)
    assert ran.states("Continue") == {}
    assert ansible.failure(ran.outcome).code == Exit.UNKNOWN
