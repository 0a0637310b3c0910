"""Stop and start the control plane where it runs as static Pods, by its manifests."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from ansible.module_utils.cpkit_files import make_folder, sync

MANIFESTS = Path("/etc/kubernetes/manifests")
HELD = Path("/etc/kubernetes/held-by-cpkit")  # the kubelet does not look there
LOGS = Path("/var/log/pods")
GRACE, PATIENCE, POLL = 2.0, 120.0, 0.1  # seconds


class PodFailed(Exception):
    """A static Pod does not stop or start."""


def processes(name: str) -> list[int]:
    """Find the processes of a program that Pods run in the machine's own network."""
    found, network = [], Path("/proc/1/ns/net").readlink()
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it may be gone
            program = (folder / "cmdline").read_text(errors="replace").partition("\0")[0].rpartition("/")[2]
            if program == name and "kubepods" in group_of(int(folder.name)):
                found += [int(folder.name)] if (folder / "ns/net").readlink() == network else []
    return found


def group_of(pid: int) -> str:
    return Path(f"/proc/{pid}/cgroup").read_text()


def own_processes(name: str) -> list[int]:
    """Find those of the static Pod alone. A user may run the same program for something else."""
    pods = {path.name.rpartition("_")[2] for path in LOGS.glob(f"kube-system_{name}-*")}
    found = []
    for pid in processes(name):
        with suppress(OSError):
            found += [pid] if any(pod in group_of(pid).replace("_", "-") for pod in pods) else []
    return found


def end(pids: list[int], how: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, how)


def running(name: str) -> bool:
    return bool(processes(name))


def hold(names: tuple[str, ...]) -> bool:
    """Move manifests aside, so that no kubelet starts them, across reboots too; return whether any was there."""
    make_folder(HELD, 0o700)
    return _move(names, MANIFESTS, HELD)


def is_held(name: str) -> bool:
    return (HELD / f"{name}.yaml").exists() and not (MANIFESTS / f"{name}.yaml").exists()


def release(names: tuple[str, ...]) -> bool:
    """Move manifests back; return whether any was held."""
    return _move(names, HELD, MANIFESTS)


def _move(names: tuple[str, ...], source: Path, target: Path) -> bool:
    there = [path for path in (source / f"{name}.yaml" for name in names) if path.exists()]
    for path in there:
        path.rename(target / path.name)
    if there:
        sync(source)
        sync(target)
    return bool(there)


def stop(names: tuple[str, ...]) -> bool:
    """Wait until what is held has ended; return whether any of it ran. It is killed after a moment."""
    ran, begin = any(map(running, names)), time.monotonic()
    while left := [name for name in names if running(name)]:
        if time.monotonic() > begin + PATIENCE:
            raise PodFailed(f"{left[0]} runs, and its data must not be moved under it")
        if time.monotonic() > begin + GRACE:
            for name in left:
                end(own_processes(name), signal.SIGKILL)
        time.sleep(POLL)
    return ran


def start(names: tuple[str, ...]) -> bool:
    """Let the kubelet start them, and wait for it; return whether that changed anything."""
    changed, deadline = release(names), time.monotonic() + PATIENCE
    while missing := [name for name in names if not running(name)]:
        if time.monotonic() > deadline:
            raise PodFailed(f"the kubelet did not start {missing[0]} within {PATIENCE:.0f} s: journalctl -u kubelet")
        changed = True
        time.sleep(POLL)
    return changed


def start_soon(names: tuple[str, ...]) -> None:
    """Let the kubelet start them, and wait for nothing."""
    release(names)
