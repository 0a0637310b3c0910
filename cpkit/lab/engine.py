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
ENGINE_TIMEOUT = 5.0  # seconds in which an earlier command of the engine may still finish
POLL_INTERVAL = 0.1
CGROUP2 = Path("/sys/fs/cgroup/cgroup.controllers")
SYSTEMD = Path("/run/systemd/system")  # exists where systemd runs

T = TypeVar("T")


@dataclass(frozen=True)
class Engine:
    """A container engine that works here."""

    kind: Literal["podman", "docker"]
    client: Any  # python_on_whales.DockerClient, which is imported late

    @property
    def run_options(self) -> dict[str, Any]:
        """Options that let a container boot systemd."""
        options: dict[str, Any] = {
            "cgroupns": "private",
            "stop_signal": "SIGRTMIN+3",
            "tmpfs": ["/tmp", "/run", "/run/lock"],  # noqa: S108
        }
        if self.kind == "podman":
            # Its own way to boot systemd mounts a cgroup hierarchy twice, and then no container starts in a container.
            options |= {"systemd": False, "ulimit": limits()}
            if not (CGROUP2.exists() or SYSTEMD.exists()):
                # Otherwise all containers are in one group, and on a busy host get no more than a single process.
                options["cgroup_parent"] = "/"
        return options


def limits() -> list[str]:
    """Limits for a container, none above this process's own: raising those needs CAP_SYS_RESOURCE."""
    found = []
    for name, kind, most in (("nofile", resource.RLIMIT_NOFILE, 1 << 20), ("nproc", resource.RLIMIT_NPROC, 32768)):
        hard = resource.getrlimit(kind)[1]
        value = most if hard == resource.RLIM_INFINITY else min(hard, most)
        found.append(f"{name}={value}:{value}")
    return found


@cache
def find_engine() -> Engine:
    """Find Podman or Docker; say why neither works."""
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
            reasons.append("podman needs root, as the host cannot reach a rootless network")
        else:
            # In a session of its own: Ctrl-C in the middle of an engine's command would leave half a container.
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
        f"no container engine works here ({'; '.join(reasons)})",
        hint="Run it as root: sudo cpkit lab ..." if installed and os.geteuid() != 0 else install,
    )


@contextmanager
def engine_errors(doing: str, *, node: str = "", hint: str = "") -> Iterator[None]:
    """Raise an engine's failure as a CpkitError."""
    from python_on_whales.exceptions import DockerException

    try:
        yield
    except DockerException as error:
        lines = [line.strip() for line in (error.stderr or "").splitlines() if line.strip()]
        reason = lines[-1].removeprefix("Error: ") if lines else f"exit code {error.return_code}"
        raise CpkitError(f"{doing}: {reason}", node=node, hint=hint) from error


def retry(action: Callable[[], T], cleanup: Callable[[], object] = lambda: None) -> T:
    """Retry while the engine refuses: an earlier command, killed or not, may still be finishing."""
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
