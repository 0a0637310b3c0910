"""Stop and start a static Pod control plane by moving its manifests."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from ansible.module_utils.cpkit_files import make_directory, sync

MANIFESTS = Path("/etc/kubernetes/manifests")
HELD = Path("/etc/kubernetes/held-by-cpkit")  # the kubelet does not watch this directory
LOGS = Path("/var/log/pods")
GRACE, PATIENCE, POLL = 2.0, 120.0, 0.1  # seconds


class PodFailed(Exception):
    """A static Pod did not stop or start."""


def processes(name: str) -> list[int]:
    """Find the processes of a binary that run in Pods on the host network."""
    pids, network = [], Path("/proc/1/ns/net").readlink()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process may have exited
            program = (process / "cmdline").read_text(errors="replace").partition("\0")[0].rpartition("/")[2]
            if program == name and "kubepods" in group_of(int(process.name)):
                pids += [int(process.name)] if (process / "ns/net").readlink() == network else []
    return pids


def group_of(pid: int) -> str:
    return Path(f"/proc/{pid}/cgroup").read_text()


def own_processes(name: str) -> list[int]:
    """Find only the processes of the static Pod. Users may run the same binary in their own Pods."""
    pods = {path.name.rpartition("_")[2] for path in LOGS.glob(f"kube-system_{name}-*")}
    pids = []
    for pid in processes(name):
        with suppress(OSError):
            pids += [pid] if any(pod in group_of(pid).replace("_", "-") for pod in pods) else []
    return pids


def end(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def running(name: str) -> bool:
    return bool(processes(name))


def hold(names: tuple[str, ...]) -> bool:
    """Move manifests aside, so that the kubelet does not start them even after a reboot. Return whether any moved."""
    make_directory(HELD, 0o700)
    return _move(names, MANIFESTS, HELD)


def is_held(name: str) -> bool:
    return (HELD / f"{name}.yaml").exists() and not (MANIFESTS / f"{name}.yaml").exists()


def release(names: tuple[str, ...]) -> bool:
    """Move manifests back, and return whether any moved."""
    return _move(names, HELD, MANIFESTS)


def _move(names: tuple[str, ...], source: Path, target: Path) -> bool:
    manifests = [path for path in (source / f"{name}.yaml" for name in names) if path.exists()]
    for path in manifests:
        path.rename(target / path.name)
    if manifests:
        sync(source)
        sync(target)
    return bool(manifests)


def stop(names: tuple[str, ...]) -> bool:
    """Wait for held Pods to exit, killing them after a grace period. Return whether any was running."""
    ran, begin = any(map(running, names)), time.monotonic()
    while left := [name for name in names if running(name)]:
        if time.monotonic() > begin + PATIENCE:
            raise PodFailed(f"{left[0]} did not stop, so the etcd data cannot be moved")
        if time.monotonic() > begin + GRACE:
            for name in left:
                end(own_processes(name), signal.SIGKILL)
        time.sleep(POLL)
    return ran


def start(names: tuple[str, ...]) -> bool:
    """Move manifests back, and wait for the Pods to start. Return whether that changed anything."""
    changed, deadline = release(names), time.monotonic() + PATIENCE
    while missing := [name for name in names if not running(name)]:
        if time.monotonic() > deadline:
            raise PodFailed(f"the kubelet did not start {missing[0]} within {PATIENCE:.0f} s: journalctl -u kubelet")
        changed = True
        time.sleep(POLL)
    return changed


def start_soon(names: tuple[str, ...]) -> None:
    """Move manifests back without waiting for the Pods."""
    release(names)
