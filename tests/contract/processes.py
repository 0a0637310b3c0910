"""Ports and processes that several helpers need."""

import os
import secrets
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

START_SECONDS = 60.0
_given: set[int] = set()


def free_port() -> int:
    """Return a port that no other test gets. Each pytest worker has its own range, below the ephemeral ports."""
    first = 20_000 + 1000 * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
    while True:
        port = first + secrets.randbelow(1000)
        with socket.socket() as probe, suppress(OSError):
            if port not in _given:
                probe.bind(("127.0.0.1", port))
                _given.add(port)
                return port


def wait_until_listening(process: subprocess.Popen[bytes], port: int, log: Path) -> None:
    """Wait for a server, and fail with its log if it does not start."""
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
        except OSError:
            if process.poll() is not None or time.monotonic() > deadline:
                pytest.fail(f"the server did not start: {log.read_text()}")
            time.sleep(0.02)
        else:
            return


def children(pid: int) -> list[int]:
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except FileNotFoundError:
        return []


def descendants(pid: int) -> list[int]:
    """Return the descendants of a process."""
    return [process for child in children(pid) for process in (child, *descendants(child))]
