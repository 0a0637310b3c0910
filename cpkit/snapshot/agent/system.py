"""Read files, processes, and systemd units, and run tasks with a deadline."""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from cpkit.layout.paths import OPT

Facts = dict[str, Any]
Tasks = dict[tuple[str, str], Callable[[], Any]]  # by fact and key; the key is "" unless the fact is a mapping

LOOPBACK = "127.0.0.1"
REQUEST_TIMEOUT = 4.0
COMMAND_TIMEOUT = 10.0
CLUSTER_MARKER = "/etc/cpkit/cluster.json"
PROXIES = ("http_proxy", "https_proxy", "no_proxy")  # kubeadm copies these from its environment into the manifests


def read_text(path: str | Path, limit: int = -1) -> str:
    """Return a file's text, or "" if it cannot be read."""
    with suppress(OSError), Path(path).open(errors="replace") as file:
        return file.read(limit)
    return ""


def read_link(path: str | Path) -> str:
    """Return a symlink's target, or "" if it cannot be read."""
    with suppress(OSError):
        return str(Path(path).readlink())
    return ""


def entries(path: str) -> list[str]:
    """List a directory. A mount point's lost+found is omitted."""
    with suppress(OSError):
        return sorted(entry.name for entry in Path(path).iterdir() if entry.name != "lost+found")
    return []


def first_match(pattern: str, text: str) -> str:
    """Return the first group of a multiline pattern's first match, or "" if there is none."""
    match = re.search(pattern, text, re.MULTILINE)
    return match[1] if match else ""


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def run(*argv: str) -> str:
    """Return a command's output, or "" if it is missing, fails, or times out."""
    with suppress(OSError, subprocess.SubprocessError):
        return subprocess.run(argv, check=True, capture_output=True, timeout=COMMAND_TIMEOUT).stdout.decode()
    return ""


def shared(read: Callable[[], Any]) -> Callable[[], Any]:
    """Let concurrent tasks share one call of `read`."""
    lock, cached = threading.Lock(), cache(read)

    def result() -> Any:
        with lock:
            return cached()

    return result


def in_parallel(tasks: Tasks, seconds: float) -> tuple[Facts, dict[str, str]]:
    """Run tasks until a deadline. Return the facts, and the reason for each fact that is missing."""
    done: dict[tuple[str, str], Any] = {}
    missing: dict[str, str] = {}

    def attempt(name: tuple[str, str], task: Callable[[], Any]) -> None:
        try:
            done[name] = task()
        except Exception as error:  # one failure must not hide the other facts
            missing[":".join(filter(None, name))] = describe(error)

    threads = [threading.Thread(target=attempt, args=item, daemon=True) for item in tasks.items()]
    end = time.monotonic() + seconds
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, end - time.monotonic()))
    for name in tasks.keys() - done.keys():
        missing.setdefault(":".join(filter(None, name)), f"timed out after {seconds:.1f} s")
    facts: Facts = {}
    for (fact, key), value in list(done.items()):
        facts.setdefault(fact, {})[key] = value
    return {fact: values.get("", values) for fact, values in facts.items()}, missing


def describe(error: BaseException) -> str:
    """Format an error as one short line."""
    if isinstance(error, OSError) and error.strerror and not isinstance(error, ssl.SSLError):
        return f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    if isinstance(error, socket.timeout):
        return "timed out"
    return f"{type(error).__name__}: {error}"[:200]


def systemd_units(properties: str, names: Iterable[str]) -> dict[str, dict[str, str]]:
    """Read properties of services, by service name."""
    output = run("systemctl", "show", "-p", f"Id,{properties}", *names).strip()
    units = [dict(line.split("=", 1) for line in block.splitlines()) for block in output.split("\n\n") if block]
    return {unit["Id"].replace(".service", ""): unit for unit in units}


def find_processes(names: Container[str]) -> Iterator[tuple[str, Path, list[str]]]:
    """Yield the name, /proc directory, and arguments of processes in the host's network namespace.

    Processes in other network namespaces belong to clusters that run inside Pods.
    """
    network = read_link("/proc/self/ns/net")
    for directory in Path("/proc").glob("[0-9]*"):
        program, *arguments = read_text(directory / "cmdline").rstrip("\0").split("\0")
        name = program.partition(" ")[0].rpartition("/")[2]  # k3s rewrites its argv as one string
        if name in names and read_link(directory / "ns/net") == network:
            yield name, directory, arguments


def disk(path: str) -> Facts:
    """Read the usage of the file system that holds a path, or will hold it."""
    existing = Path(path)
    while not existing.exists():
        existing = existing.parent
    usage = os.statvfs(existing)
    return {
        "path": str(existing),
        "device": existing.stat().st_dev,
        "size": usage.f_blocks * usage.f_frsize,
        "free": usage.f_bavail * usage.f_frsize,
        "inodes_free": usage.f_favail / usage.f_files if usage.f_files else 1.0,
        "inodes": usage.f_favail if usage.f_files else -1,  # btrfs does not count inodes
        "read_only": bool(usage.f_flag & os.ST_RDONLY),
        "no_programs": bool(usage.f_flag & os.ST_NOEXEC),
    }


def interfaces() -> list[Facts]:
    """List the network interfaces, with their addresses in CIDR notation."""
    return [
        {
            "name": link.get("ifname", ""),
            "mac": link.get("address", ""),
            "mtu": link.get("mtu", 0),
            "addresses": [f"{ip['local']}/{ip['prefixlen']}" for ip in link.get("addr_info", []) if "local" in ip],
        }
        for link in json.loads(run("ip", "-j", "address") or "[]")
    ]


def cluster_marker() -> dict[str, str]:
    """Read which cluster and node this host was set up as."""
    try:
        marker = json.loads(read_text(CLUSTER_MARKER) or "{}")
        return {key: str(marker.get(key, "")) for key in ("name", "node", "id")}
    except (ValueError, AttributeError):
        return {"name": "(unreadable)", "node": "", "id": ""}


def runtime() -> Facts:
    """Report whether cpkit installed containerd, and whether Docker, which also uses it, is running or enabled."""
    enabled = ("multi-user.target.wants/docker.service", "sockets.target.wants/docker.socket")
    signs = [Path("/run/docker.pid"), *(Path("/etc/systemd/system", name) for name in enabled)]
    return {"own": Path(OPT, "containerd", "current").is_symlink(), "docker": any(map(Path.exists, signs))}
