"""Runs whose process was killed are distinguished from those that still run."""

import os
import signal
import subprocess
import sys

import pytest

from cpkit.runs.history import find_run, list_runs
from cpkit.runs.report import render_report
from cpkit.runs.run import open_run

RUN = """
import sys
from cpkit.runs.run import open_run
with open_run("prod", "upgrade") as run:
    run.write("plan", command="ansible-playbook upgrade.yml")
    with run.step("Install the binaries on all nodes"):
        pass
    with run.step("Upgrade etcd on cp1"):
        run.write("host", host="cp1", state="changed", task="Install etcd")
        print("started", flush=True)
        sys.stdin.read()
"""


pytestmark = pytest.mark.usefixtures("state_home")


def test_a_run_is_running_until_its_process_is_killed() -> None:
    command = [sys.executable, "-c", RUN]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"started\n"
        assert [record.outcome for record in list_runs("prod")] == ["running"]
        process.send_signal(signal.SIGKILL)
    (record,) = list_runs("prod")
    assert (record.outcome, record.reason) == ("killed", "the process died during: Upgrade etcd on cp1")
    assert [(step.name, step.outcome) for step in record.steps] == [
        ("Install the binaries on all nodes", "done"),
        ("Upgrade etcd on cp1", "killed"),
    ]
    assert record.changed == {"cp1": 1}
    assert record.command == "ansible-playbook upgrade.yml"
    assert "same command again" in record.hint
    assert "killed" in render_report(record)


def test_a_killed_run_stays_killed_while_another_is_running() -> None:
    with subprocess.Popen([sys.executable, "-c", RUN], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.kill()
    killed = find_run("")
    with open_run("prod", "upgrade"):
        assert [record.outcome for record in list_runs("prod")] == ["running", "killed"]
    assert [record.outcome for record in list_runs("prod")] == ["done", "killed"]
    assert find_run(killed.name).outcome == "killed"
