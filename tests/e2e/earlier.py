"""Earlier releases of cpkit, and their inventories."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from cpkit.errors import Exit
from cpkit.inventory.spec import OF_NEW_CLUSTERS
from tests.e2e.lab import TIMEOUT, Lab

ROOT = Path(__file__).parents[2]


def create_venv(release: str, folder: Path, constraints: str = "") -> None:
    """Install a release from git into a new virtual environment, `venv` in the folder, with pip constraints."""
    done = subprocess.run(["git", "archive", release], cwd=ROOT, capture_output=True, check=True)
    (folder / "source").mkdir(parents=True, exist_ok=True)
    (folder / "constraints.txt").write_text(constraints)
    subprocess.run(["tar", "--extract"], input=done.stdout, cwd=folder / "source", check=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", folder / "venv"], check=True)
    pip = (folder / "venv" / "bin" / "python", "-m", "pip", "install", "--quiet", "-c", folder / "constraints.txt")
    subprocess.run([*pip, "--editable", f"{folder}/source[lab,operator,s3]"], check=True)


def install(release: str, folder: Path, **variables: str) -> Callable[..., str]:
    """Install a release, and return a function that runs it."""
    create_venv(release, folder)

    def earlier(*words: str) -> str:
        command, environment = [str(folder / "venv" / "bin" / "cpkit"), *words], os.environ | variables
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        assert done.returncode == Exit.OK, done.stdout + done.stderr
        return done.stdout

    return earlier


def as_it_wrote_it(lab: Lab) -> None:
    """Remove the variables that earlier releases did not write from a lab's inventory."""
    path = lab.inventory / "group_vars" / "all.yml"
    later = ("cluster_kubernetes_version", "cluster_etcd_version", *OF_NEW_CLUSTERS)
    path.write_text("".join(line for line in path.read_text().splitlines(keepends=True) if not line.startswith(later)))
