"""Render the files that `kubeadm upgrade` rewrites, with the node's own kubeadm.

kubeadm runs with `--dry-run` in a temporary directory. It needs no API server, and nothing stays on the node.
"""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from cpkit.snapshot.agent.system import PROXIES

TIMEOUT = 15.0  # seconds for one run of kubeadm, which takes a fraction of a second
LARGEST_FILE = 1 << 20


class RenderFailed(Exception):
    """kubeadm did not render the files."""


def read(path: Path) -> str:
    """Return a file's text, or "" if it does not exist."""
    with suppress(FileNotFoundError), path.open(errors="replace") as file:
        return file.read(LARGEST_FILE)
    return ""


def render(documents: list[Any], phases: list[str], environment: dict[str, str]) -> dict[str, str]:
    """Run phases of `kubeadm init`, and return the files they wrote by name."""
    with TemporaryDirectory(prefix="cpkit-kubeadm-") as directory:
        output, config_file = Path(directory, "output"), Path(directory, "kubeadm.yaml")
        output.mkdir()
        # Every worker has the CA without its key. kubeadm would treat it as external and require all certificates.
        certificates = documents[1]["certificatesDir"].rstrip("/")
        others = [json.dumps(document).replace(certificates, directory + certificates) for document in documents[1:]]
        config_file.write_text("\n---\n".join([json.dumps(documents[0]), *others]))
        for phase in phases:
            argv = ["kubeadm", "init", "phase", *phase.split(), "--dry-run", f"--config={config_file}"]
            run(argv, {**environment, "KUBEADM_INIT_DRYRUN_DIR": str(output)})
        written = output.rglob("*.yaml")  # older versions of kubeadm write to a subdirectory
        return {path.name: read(path).replace(directory, "") for path in written}


def run(argv: list[str], environment: dict[str, str]) -> None:
    try:
        done = subprocess.run(argv, env=environment, capture_output=True, timeout=TIMEOUT, check=False)
    except FileNotFoundError as error:
        raise RenderFailed("kubeadm is not installed") from error
    if done.returncode:
        lines = done.stderr.decode(errors="replace").splitlines()
        reasons = [line for line in lines if line.strip() and "stack trace" not in line]
        raise RenderFailed(reasons[-1] if reasons else f"kubeadm exited with code {done.returncode}")


def render_upgrade(documents: list[Any], phases: list[str], patches: str, paths: list[str]) -> dict[str, Any]:
    """Render an InitConfiguration, a ClusterConfiguration and more, with and without patches and proxy variables."""
    plain = {name: value for name, value in os.environ.items() if name.lower() not in PROXIES}
    try:
        rendered = unpatched = render(documents, phases, plain)
        if patches or plain != dict(os.environ):
            init = {**documents[0], "patches": {"directory": patches}}
            rendered = render([init, *documents[1:]], phases, dict(os.environ))
        return {
            "unpatched": unpatched,
            "rendered": rendered,
            "actual": {path: read(Path(path)) for path in paths},
            "modified": {path: Path(path).stat().st_mtime for path in paths if Path(path).exists()},
            "external_ca": not Path(documents[1]["certificatesDir"], "ca.key").exists(),
        }
    except (RenderFailed, OSError, subprocess.SubprocessError) as error:
        return {"error": str(error)[:300]}
