"""Run every Molecule scenario on its own machines: dry run, converge twice, check mode, verify."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from cpkit.paths import ansible_root

pytestmark = pytest.mark.long(minutes=9)

HERE = Path(__file__).parent
SCENARIOS = sorted(path.parent.name for path in HERE.glob("*/molecule.yml"))
# These roles change a running cluster, so tests/e2e covers them.
NEED_A_RUNNING_CLUSTER = {
    "ca_rotation",
    "certificates",
    "encryption_keys",
    "etcd_copy",
    "etcd_restore",
    "gate",
    "kubeadm",
    "operator_user",
    "retire",
    "rollout",
}
TIMEOUT = 600.0  # seconds; a scenario takes one minute at most on an idle machine
DESTROY_TIMEOUT = 60.0  # seconds to delete the machines after a timeout


def roles_in(playbook: Path) -> set[str]:
    """Return the roles that a playbook applies, including those of the playbooks that it imports."""
    roles = set()
    for play in YAML(typ="safe").load(playbook):
        if imported := play.get("ansible.builtin.import_playbook"):
            roles |= roles_in(playbook.parent / imported)
        roles |= {role if isinstance(role, str) else role["role"] for role in play.get("roles", ())}
        roles |= {role["name"] for task in play.get("tasks", ()) if (role := task.get("ansible.builtin.import_role"))}
    return roles


def test_every_role_that_installs_something_is_in_a_scenario() -> None:
    converged = {role for scenario in SCENARIOS for role in roles_in(HERE / scenario / "converge.yml")}
    assert {path.name for path in (ansible_root() / "roles").iterdir()} - converged == NEED_A_RUNNING_CLUSTER


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario: str) -> None:
    code, output = molecule("test", scenario, TIMEOUT)
    assert code == 0, output
    assert "Missing playbook" not in output  # Molecule skips a step without its playbook


def molecule(command: str, scenario: str, timeout: float) -> tuple[int, str]:
    """Run Molecule for a scenario, and return its exit code and output."""
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "NO_COLOR": "1",
        "MOLECULE_COMMAND_BORDERS": "false",
    }
    words = ["molecule", "--base-config", HERE / "base.yml", command, "-s", scenario]
    try:
        done = subprocess.run(
            words,
            cwd=HERE.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        if command != "destroy":
            molecule("destroy", scenario, DESTROY_TIMEOUT)
        return -1, f"{(error.stdout or b'').decode()}\nmolecule {command} took more than {timeout:.0f} s"
    return done.returncode, done.stdout
