"""The container engine that runs labs: Podman or Docker."""

import os
import resource
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Literal, TypeVar

from cpkit.errors import CpkitError

HOST_PACKAGES = "podman runc mmdebstrap iproute2 nftables iptables netavark aardvark-dns openssh-client"
ENGINE_TIMEOUT = 5.0  # seconds to wait for an earlier engine command to finish
POLL_INTERVAL = 0.1
CGROUP2 = Path("/sys/fs/cgroup/cgroup.controllers")
SYSTEMD = Path("/run/systemd/system")  # exists if systemd is running

T = TypeVar("T")


@dataclass(frozen=True)
class Engine:
    """A working container engine on this machine."""

    kind: Literal["podman", "docker"]
    client: Any  # python_on_whales.DockerClient, which is imported lazily

    @property
    def run_options(self) -> dict[str, Any]:
        """Options that let a container boot systemd."""
        options: dict[str, Any] = {
            "cgroupns": "private",
            "stop_signal": "SIGRTMIN+3",
            "tmpfs": ["/tmp", "/run", "/run/lock"],  # noqa: S108
        }
        if self.kind == "podman":
            # Podman's systemd mode mounts a cgroup hierarchy twice, which breaks nested containers.
            options |= {"systemd": False, "ulimit": limits()}
            if not (CGROUP2.exists() or SYSTEMD.exists()):
                # Otherwise all containers share one cgroup, and under load get only a single process's share of CPU.
                options["cgroup_parent"] = "/"
        return options


def limits() -> list[str]:
    """Return a container's ulimits, capped at this process's own because raising them needs CAP_SYS_RESOURCE."""
    ulimits = []
    for name, kind, ceiling in (("nofile", resource.RLIMIT_NOFILE, 1 << 20), ("nproc", resource.RLIMIT_NPROC, 32768)):
        hard = resource.getrlimit(kind)[1]
        value = ceiling if hard == resource.RLIM_INFINITY else min(hard, ceiling)
        ulimits.append(f"{name}={value}:{value}")
    return ulimits


@cache
def find_engine() -> Engine:
    """Return Podman or Docker, or raise an error that explains why neither works."""
    try:
        from python_on_whales import DockerClient
    except ImportError as error:
        raise CpkitError(
            "the lab needs the Python package python-on-whales", hint="In cpkit's checkout: pip install '.[lab]'"
        ) from error
    # crun refuses to start a privileged systemd container beside cgroup v1 controllers.
    podman = ["podman"] if CGROUP2.exists() else ["podman", "--runtime", "runc"]
    reasons = []
    calls: tuple[tuple[Literal["podman", "docker"], list[str]], ...] = (("podman", podman), ("docker", ["docker"]))
    for kind, call in calls:
        missing = [program for program in (kind, *call[2:]) if shutil.which(program) is None]
        if missing:
            reasons.append(f"{missing[0]} is not installed")
        elif kind == "podman" and os.geteuid() != 0:
            reasons.append("podman needs root, because a rootless network is unreachable from this machine")
        else:
            # Use a separate session, so that Ctrl-C cannot interrupt the engine and leave a half-created container.
            client = DockerClient(client_call=["setsid", "--wait", *call], client_type=kind)
            try:
                with engine_errors(kind):
                    client.container.list()
                return Engine(kind, client)
            except CpkitError as error:
                reasons.append(error.message)
    installed = shutil.which("podman") or shutil.which("docker")
    install = f"On Debian or Ubuntu: apt-get install --no-install-recommends {HOST_PACKAGES}"
    raise CpkitError(
        f"no working container engine ({'; '.join(reasons)})",
        hint="Run it as root: sudo cpkit lab ..." if installed and os.geteuid() != 0 else install,
    )


@contextmanager
def engine_errors(summary: str, *, node: str = "", hint: str = "") -> Iterator[None]:
    """Convert a container engine failure to a CpkitError."""
    from python_on_whales.exceptions import DockerException

    try:
        yield
    except DockerException as error:
        lines = [line.strip() for line in (error.stderr or "").splitlines() if line.strip()]
        reason = lines[-1].removeprefix("Error: ") if lines else f"exit code {error.return_code}"
        raise CpkitError(f"{summary}: {reason}", node=node, hint=hint) from error


def retry(action: Callable[[], T], cleanup: Callable[[], object] = lambda: None) -> T:
    """Retry a failing engine command, because an earlier one may still be finishing, even if it was killed."""
    from python_on_whales.exceptions import DockerException

    deadline = time.monotonic() + ENGINE_TIMEOUT
    while True:
        try:
            return action()
        except DockerException:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_INTERVAL)
            with suppress(DockerException):
                cleanup()
