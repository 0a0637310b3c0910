"""Make child processes exit with cpkit, and pass secrets to them."""

import ctypes
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from cpkit.errors import CpkitError

PR_SET_PDEATHSIG = 1
LARGEST_SECRETS = 1 << 20  # bytes


# Little is safe between fork and exec in a process with threads, such as gRPC's, so a fresh interpreter calls prctl.
LAUNCHER = f"""
import ctypes, os, sys
parent, signal, *argv = sys.argv[1:]
ctypes.CDLL(None).prctl({PR_SET_PDEATHSIG}, int(signal))
os.getppid() == int(parent) or os._exit(1)
os.execv(argv[0], argv)
"""


def die_with_parent(parent: int, signal: int) -> None:
    """Ask the kernel to signal this child process when its parent dies, and exit if it already has."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal)
    if os.getppid() != parent:
        os._exit(1)


def with_death_signal(argv: Sequence[str], signal: int) -> list[str]:
    """Wrap a command so that it is signaled when the thread that started it ends. argv[0] must be a path."""
    return [sys.executable, "-I", "-S", "-c", LAUNCHER, str(os.getpid()), str(int(signal)), *argv]


@contextmanager
def secrets_descriptor(secrets: Mapping[str, str]) -> Iterator[int]:
    """Yield a descriptor of an in-memory file with named secrets, for child processes to inherit.

    This keeps the secrets out of arguments, environment variables, and files on disk.
    """
    descriptor = os.memfd_create("secrets", os.MFD_CLOEXEC)
    try:
        data = memoryview(json.dumps(dict(secrets)).encode())
        while data:
            data = data[os.write(descriptor, data) :]
        yield descriptor
    finally:
        os.close(descriptor)


def read_secrets(descriptor: int, what: str = "file") -> dict[str, str]:
    """Read the secrets from an inherited descriptor, any number of times. Raise CpkitError if it has none."""
    try:
        body = json.loads(os.pread(descriptor, LARGEST_SECRETS, 0))
    except (OSError, ValueError):
        body = None
    if not isinstance(body, dict):
        raise CpkitError(
            f"descriptor {descriptor} contains no {what}",
            hint="This descriptor is internal to cpkit and cannot be passed manually.",
        )
    return body
