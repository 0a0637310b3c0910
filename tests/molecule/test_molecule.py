"""Run every Molecule scenario on its own machines: dry run, converge twice, check mode, verify."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long(minutes=9)

HERE = Path(__file__).parent
SCENARIOS = sorted(path.parent.name for path in HERE.glob("*/molecule.yml"))
TIMEOUT = 600.0  # seconds; a scenario takes one minute at most on an idle machine
DESTROY_TIMEOUT = 60.0  # seconds to delete the machines after a timeout


def test_every_role_that_works_alone_has_a_scenario() -> None:
    assert SCENARIOS == ["etcd", "load_balancer", "node", "pki", "worker"]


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
