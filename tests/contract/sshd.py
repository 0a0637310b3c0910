"""Run real OpenSSH servers on loopback."""

import getpass
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from cpkit.inventory.cluster import Node, SshTarget
from cpkit.ssh import _look_up
from tests.contract.processes import descendants, free_port, wait_until_listening

SSHD = Path("/usr/sbin/sshd")


def keygen(path: Path, *, passphrase: str = "", kind: str = "ed25519") -> Path:
    subprocess.run(["ssh-keygen", "-q", "-t", kind, "-N", passphrase, "-C", path.name, "-f", path], check=True)
    return path


@dataclass(frozen=True)
class Sshd:
    """A running server and the client key that it accepts."""

    root: Path
    port: int
    process: subprocess.Popen[bytes]

    @property
    def host_key(self) -> str:
        """The server's public host key, as `TYPE BLOB`."""
        return " ".join((self.root / "host.pub").read_text().split()[:2])

    @property
    def key(self) -> Path:
        return self.root / "client"

    def pin(self, path: Path, name: str = "127.0.0.1") -> Path:
        """Write a known_hosts file with the server's key."""
        with path.open("a") as file:
            file.write(f"[{name}]:{self.port} {self.host_key}\n")
        return path

    def node(self, **changes: object) -> Node:
        """Return the server as a node whose host key is pinned."""
        known_hosts = changes.pop("known_hosts", self.root / "known_hosts")
        if known_hosts == self.root / "known_hosts" and not known_hosts.exists():
            self.pin(known_hosts)
        target = SshTarget(
            "127.0.0.1",
            port=self.port,
            user=getpass.getuser(),
            key_file=self.key,
            options=("-o", f"UserKnownHostsFile={known_hosts}") if known_hosts else (),
        )
        return Node("cp1", "127.0.0.1", "control_plane", replace(target, **changes))  # type: ignore[arg-type]

    @property
    def log(self) -> str:
        return (self.root / "log").read_text()

    def sessions(self) -> list[int]:
        """Return the processes that serve the server's connections."""
        return descendants(self.process.pid)

    def commands(self, word: str) -> list[int]:
        """Return the session processes whose command line contains `word`."""
        matching = []
        for pid in self.sessions():
            with suppress(OSError):  # the process has just exited
                if word.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                    matching.append(pid)
        return matching

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Freeze the server and its sessions with SIGSTOP; the kernel still accepts connections."""
        pids = [self.process.pid, *self.sessions()]
        for pid in pids:
            _kill(pid, signal.SIGSTOP)
        for pid in pids:
            _wait_until_stopped(pid)
        try:
            yield
        finally:
            for pid in pids:
                _kill(pid, signal.SIGCONT)


@contextmanager
def sshd(root: Path, *, prefix: tuple[str, ...] = (), more: str = "") -> Iterator[Sshd]:
    """Run a server under `root`, wrapped in the command `prefix`. `more` is appended to its configuration."""
    if not SSHD.exists():
        pytest.fail(f"{SSHD} is missing; install it: apt-get install --no-install-recommends openssh-server")
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)  # for sshd's privilege separation
    keygen(root / "host")
    keygen(root / "client")
    (root / "authorized_keys").write_bytes((root / "client.pub").read_bytes())
    port = free_port()
    (root / "sshd_config").write_text(_CONFIG.format(root=root, port=port) + more)
    log = (root / "log").open("wb")
    process = subprocess.Popen([*prefix, str(SSHD), "-D", "-e", "-f", str(root / "sshd_config")], stderr=log)
    log.close()
    server = Sshd(root, port, process)
    try:
        wait_until_listening(process, port, root / "log")
        yield server
    finally:
        for pid in server.sessions():
            _kill(pid, signal.SIGKILL)
        process.terminate()
        process.wait(10)


def use_home(home: Path, patch: pytest.MonkeyPatch) -> None:
    """Make ssh read its files from a home directory. By default it uses /etc/passwd and ignores HOME."""
    programs = home / "bin"
    programs.mkdir(parents=True, exist_ok=True)
    (home / "ssh_config").write_text(
        f"Include {home}/.ssh/config\nUserKnownHostsFile {home}/.ssh/known_hosts\nIdentityFile {home}/.ssh/id_ed25519\n"
    )
    (programs / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh", path=os.defpath)} -F {home}/ssh_config "$@"\n')
    (programs / "ssh").chmod(0o755)
    _look_up.cache_clear()
    patch.setenv("HOME", str(home))
    patch.setenv("PATH", f"{programs}{os.pathsep}{os.environ['PATH']}")


def home_of(server: Sshd) -> Path:
    """Create a home directory with the SSH settings to reach a server."""
    home = server.root / "home"
    (home / ".ssh").mkdir(parents=True)
    server.pin(home / ".ssh" / "known_hosts")
    (home / ".ssh" / "config").write_text(f"Host 127.0.0.1\n  IdentityFile {server.key}\n")
    return home


_CONFIG = """
ListenAddress 127.0.0.1
Port {port}
HostKey {root}/host
AuthorizedKeysFile {root}/authorized_keys
# Shells read ~/.bashrc, which must not be the user's own.
SetEnv HOME={root}/home
PidFile none
StrictModes no
UsePAM no
PasswordAuthentication no
KbdInteractiveAuthentication no
PermitRootLogin yes
"""


def _kill(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):  # the session may already have exited
        os.kill(pid, number)


def _wait_until_stopped(pid: int) -> None:
    with suppress(FileNotFoundError, ProcessLookupError):
        while Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in ("T", "Z"):
            time.sleep(0.005)
