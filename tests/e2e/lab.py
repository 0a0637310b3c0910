"""Labs of real containers, and the cpkit command."""

import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from cpkit.lab.containers import ssh_command
from cpkit.lab.layout import inventory_dir, known_layout
from cpkit.paths import state_dir


def run_cpkit(*words: str, timeout: float = 300) -> subprocess.CompletedProcess[str]:
    """Run the cpkit command."""
    command = [sys.executable, "-m", "cpkit", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)


TIMEOUT = 3600.0  # seconds; far more than any change takes on a slow machine
BEGIN = "output:"  # what a login prints is before it


@dataclass(frozen=True)
class Lab:
    """A running lab."""

    name: str

    @property
    def inventory(self) -> Path:
        return inventory_dir(self.name)

    @property
    def cluster_state(self) -> Path:
        """The directory with the lock and the runs of its cluster."""
        return state_dir() / "clusters" / self.name

    def runs(self, operation: str) -> list[Path]:
        """Return the run directories of an operation, oldest first."""
        return sorted((self.cluster_state / "runs").glob(f"*Z-{operation}"))

    def node_command(self, verb: str, node: str) -> None:
        """Run `cpkit lab VERB` for a node, such as stop, start or pause."""
        done = run_cpkit("lab", verb, f"{self.name}/{node}")
        assert done.returncode == 0, done.stderr

    def power_off(self, *nodes: str) -> None:
        """Power off nodes without shutting them down."""
        done = run_cpkit("lab", "stop", "--power", *(f"{self.name}/{node}" for node in nodes))
        assert done.returncode == 0, done.stderr

    def on(self, node: str, line: str) -> str:
        """Run a shell command on a node as root, and return its output."""
        quoted = line.replace("'", "'\\''")
        layout = known_layout(self.name)
        command = ssh_command(layout, layout.machine(node), [f"echo {BEGIN}; sudo sh -c '{quoted}'"])
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout.partition(BEGIN)[2].strip()

    def address(self, node: str) -> str:
        return known_layout(self.name).machine(node).address


def set_variables(lab: Lab, **variables: Any) -> None:
    """Change a lab's inventory."""
    path, yaml = lab.inventory / "group_vars" / "all.yml", YAML()
    content = yaml.load(path)
    content.update(variables)
    yaml.dump(content, path)


LabFactory = Callable[..., Lab]
