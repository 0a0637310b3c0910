"""Run cpkit's playbooks with plain ansible-playbook."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile

from cpkit.paths import ansible_root
from tests.e2e.journal import Role, changed_hosts
from tests.e2e.lab import TIMEOUT


@dataclass(frozen=True)
class Played:
    code: int
    output: str
    events: list[dict]


def run_playbook(inventory, playbook, *words, pass_fds=(), **variables):
    """Run a playbook against an inventory directory."""
    playbooks, programs = ansible_root() / "playbooks", Path(sys.executable).parent
    command = [programs / "ansible-playbook", "-i", inventory / "hosts.yml", playbooks / playbook, *words]
    with TemporaryFile("w+") as events:
        environment = {
            "ANSIBLE_CONFIG": str(playbooks / "ansible.cfg"),
            "CPKIT_EVENTS": str(events.fileno()),
            "PATH": f"{programs}:{os.environ['PATH']}",
        }
        done = subprocess.run(
            [*command, "--extra-vars", json.dumps(variables)],
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            pass_fds=(events.fileno(), *pass_fds),
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        events.seek(0)
        return Played(done.returncode, done.stdout + done.stderr, [json.loads(line) for line in events])


def assert_rolls_back(cluster, playbook, role, *, files, **options):
    """Run a rolling playbook while cp1 is unhealthy: it must change cp1, roll it back, and touch no other node.

    `files` is a shell command that prints the state of what the role changes.
    """
    cluster.wait_until_healthy()
    before = cluster.on_each(files)
    cluster.lab.on("cp1", "systemctl kill --signal=STOP kube-scheduler")
    try:
        played = run_playbook(cluster.lab.inventory, playbook, rollout_wait=3, gate_asked=True, **options)
    finally:
        cluster.lab.on("cp1", "systemctl kill --signal=CONT kube-scheduler")
    assert played.code != 0, played.output
    assert changed_hosts(played.events, role) == {"cp1"}, played.output
    assert changed_hosts(played.events, Role.rollout) == {"cp1"}, played.output
    assert "kube-scheduler" in played.output, "the error reports the unhealthy component"
    assert cluster.on_each(files) == before
    cluster.lab.cpkit("unlock", "--yes")
