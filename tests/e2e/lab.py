"""Labs of real containers, and the cpkit command."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from cpkit.errors import Exit
from cpkit.lab.containers import ssh_command
from cpkit.lab.layout import inventory_dir, known_layout
from cpkit.paths import state_dir


def run_cpkit(*words: str, timeout: float = 300) -> subprocess.CompletedProcess[str]:
    """Run the cpkit command, and add what a user would read to pytest's log."""
    command = [sys.executable, "-m", "cpkit", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    if not {"json", "kubeconfig"} & set(words):  # a kubeconfig contains a key
        sys.stdout.write(f"$ cpkit {' '.join(words)}\n{done.stderr}{done.stdout}\n")
    return done


TIMEOUT = 3600.0  # seconds; far more than any change takes on a slow machine
BEGIN = "output:"  # separates a command's output from the login banner


def cpkit(*words: str, code: int = Exit.OK) -> subprocess.CompletedProcess[str]:
    """Run the cpkit command and check its exit code."""
    done = run_cpkit(*words, timeout=TIMEOUT)
    assert done.returncode == code, f"cpkit {' '.join(words)} exited with {done.returncode}\n{done.stdout}{done.stderr}"
    if code != Exit.OK:  # a crash also exits with 1
        assert "Traceback (most recent call last)" not in done.stderr, done.stderr
    return done


def cpkit_json(*words: str, code: int = Exit.OK) -> Any:
    """Run a command with `-o json` and return its document, or the last line if it prints JSON lines."""
    return parse_json(cpkit(*words, "-o", "json", code=code).stdout)


def parse_json(output: str) -> Any:
    try:
        return json.loads(output)
    except ValueError:
        return json.loads(output.splitlines()[-1])


@dataclass(frozen=True)
class Lab:
    """A running lab."""

    name: str
    adopted: Path | None = None  # an inventory written by `cpkit adopt`, to use instead of the lab's own

    @property
    def inventory(self) -> Path:
        return self.adopted or inventory_dir(self.name)

    @property
    def cluster_state(self) -> Path:
        """The directory with the cluster's local lock and its runs."""
        return state_dir() / "clusters" / self.name

    def runs(self, operation: str) -> list[Path]:
        """Return the run directories of an operation, oldest first."""
        return sorted((self.cluster_state / "runs").glob(f"*Z-{operation}"))

    def report(self, operation: str) -> Any:
        """Return report.json of the latest run of an operation."""
        return json.loads((self.runs(operation)[-1] / "report.json").read_text())

    def cpkit(self, *words: str, code: int = Exit.OK) -> subprocess.CompletedProcess[str]:
        """Run a command against this lab's inventory and check its exit code."""
        return cpkit(*words, "-i", str(self.adopted or self.name), code=code)

    def json(self, *words: str, code: int = Exit.OK) -> Any:
        """Run a command against this lab's inventory and return its JSON result."""
        return cpkit_json(*words, "-i", str(self.adopted or self.name), code=code)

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

    def restore_stage(self, node: str) -> str:
        """Return the stage that the latest restore has reached on a node, or an empty string."""
        marker = self.on(node, "cat /var/lib/cpkit/restore.json 2>/dev/null || echo {}")
        return str(json.loads(marker).get("stage", ""))

    def address(self, node: str) -> str:
        return known_layout(self.name).machine(node).address


def set_variables(lab: Lab, **variables: Any) -> None:
    """Change a lab's inventory."""
    path, yaml = lab.inventory / "group_vars" / "all.yml", YAML()
    content = yaml.load(path)
    content.update(variables)
    yaml.dump(content, path)


def kubelet_config(lab: Lab, **fields: Any) -> dict[str, Any]:
    """Return the lab's `kubelet_config` with more fields."""
    return YAML(typ="safe").load(lab.inventory / "group_vars" / "all.yml")["kubelet_config"] | fields


@contextmanager
def with_variables(lab: Lab, **variables: Any) -> Iterator[None]:
    """Change a lab's inventory until the block ends."""
    path = lab.inventory / "group_vars" / "all.yml"
    original = path.read_text()
    set_variables(lab, **variables)
    try:
        yield
    finally:
        path.write_text(original)


def configure_backups(lab: Lab, directory: Path) -> Path:
    """Add a backup location and a recipient to a lab's inventory, and return the key that decrypts the backups."""
    key = directory / "backup.key"
    recipient = cpkit("backup", "key", str(key)).stdout.strip()
    set_variables(lab, backup_store=str(directory / "store"), backup_recipients=[recipient])
    return key


LabFactory = Callable[..., Lab]
