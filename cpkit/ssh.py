"""Run commands, read files, and forward ports on nodes, with the user's own ssh."""

import io
import os
import pwd
import random
import re
import select
import shlex
import socket
import subprocess
import tarfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from configparser import ConfigParser
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from itertools import chain
from pathlib import Path
from queue import Empty, SimpleQueue
from tempfile import TemporaryFile
from types import TracebackType
from typing import IO, TYPE_CHECKING, Any, Self, TypeVar, cast

from cpkit.errors import CpkitError, Unreachable, UsageError
from cpkit.layout.network import host_port
from cpkit.paths import ansible_root

if TYPE_CHECKING:
    from paramiko import SFTPClient

    from cpkit.inventory.cluster import ExternalMember, Node, SshTarget

T = TypeVar("T")
N = TypeVar("N", bound="Node | ExternalMember")
SSH_PORT = 22
MAX_JUMPS = 8
CONNECT_TIMEOUT = 10.0  # seconds for the SSH handshake
DIAL_TIMEOUT = 4.0  # seconds; longer than two retransmissions of a lost SYN. Even a busy host accepts at once.
# -k ignores cached credentials, so sudo asks for the password always or never. Its messages must not be translated.
SUDO = ("env", "LC_ALL=C", "sudo", "-k")
SUDO_WITHOUT_PASSWORD: tuple[str, ...] = (*SUDO, "-n", "--")
SUDO_WITH_PASSWORD = (*SUDO, "-S", "-p", "", "--")
FAILED = 255  # ssh's exit code when the connection fails
CHUNK = 1 << 20
LARGEST_OUTPUT = 128 << 20  # bytes; more than kubectl's list of 5,000 nodes, the most that Kubernetes supports
LARGEST_FILES = 16 << 20  # bytes of keys, certificates, and settings in one read
PROBE_TIMEOUT = 2.0  # seconds for an open connection to prove that the host is still responding
SLOWEST_CLIENT = 3600.0  # seconds for which a tunnel's client may read nothing
REJECTED_FOR = 10.0  # seconds until the next login; sshd penalizes more than one failure every 5 seconds
PAUSES = (0.5, 1.0, 2.0, 0.0)  # seconds between retries when sshd rate-limits new connections
DROPPED = re.compile("kex_exchange_identification: .*(closed by remote host|reset by peer)")
LOCKED_OUT = "Not allowed at this time"  # sshd's penalty for failed logins
NOT_PASSED_ON = re.compile("Stdio forwarding request failed|stdio forwarding failed")
REACHED = re.compile("debug1: (Connection established|Executing proxy command)")
NOISE = re.compile("debug1: |Authenticated to |Pseudo-terminal |@")
_OPENING: dict[Path, threading.Lock] = {}  # the first thread opens the connection that the others share
_REFUSED: dict[Path, tuple[float, Unreachable]] = {}

BEGIN = "<cpkit begins>"  # every command prints this first, to separate it from the output of shell startup files
# Forwards a connection to a port on the node, even if sshd forbids forwarding. It exits when either side closes.
RELAY = f"""
import os, select, socket, sys, threading
os.write(1, b"{BEGIN}")
far = socket.create_connection((sys.argv[1], int(sys.argv[2])))
far.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
def send():
    try:
        while data := os.read(0, 1 << 18):
            far.sendall(data)
        far.shutdown(socket.SHUT_WR)
    except OSError:
        os._exit(1)
    channel = select.poll()
    channel.register(1, 0)
    channel.poll()
    os._exit(1)
threading.Thread(target=send, daemon=True).start()
while data := far.recv(1 << 18):
    while data:
        data = data[os.write(1, data):]
"""


class HostKeyUnknown(Unreachable):
    """The node's host key is not in any known_hosts file. Nothing was sent to the node."""


class HostKeyChanged(Unreachable):
    """The node's host key differs from the one in known_hosts. Nothing was sent to the node."""


class AuthenticationFailed(Unreachable):
    """The node accepted none of the user's keys."""


class SudoRefused(Unreachable):
    """The user may not use sudo on the node, or the password is wrong."""


class CommandTimeout(Unreachable):
    """A command timed out, so its effect is unknown."""


class EndlessOutput(Unreachable):
    """A command exceeded its output limit and was killed."""


@dataclass(frozen=True)
class Hop:
    """A node or a jump host, with the settings that ssh resolves for it."""

    name: str  # the destination that is passed to ssh
    options: tuple[str, ...]
    host: str
    port: int
    user: str
    key_files: tuple[Path, ...]
    known_hosts: tuple[Path, ...]
    jumps: tuple[str, ...]
    known_name: str  # its name in known_hosts
    control: Path = Path()  # the ControlPath, shared with Ansible and other cpkit processes

    def __str__(self) -> str:
        return host_port(self.host, self.port)

    def ssh(self, *more: str) -> tuple[str, ...]:
        """Build the ssh command line, with extra options. Only a remote command may be appended."""
        return ("ssh", *more, *_options(f"ControlPath={self.control}"), *self.options, "--", self.name)


@cache
def shared_options() -> tuple[str, ...]:
    """Read the ssh options that cpkit shares with Ansible."""
    settings = ConfigParser(interpolation=None)
    settings.read(ansible_root() / "playbooks" / "ansible.cfg", encoding="utf-8")
    return tuple(shlex.split(settings["ssh_connection"]["ssh_args"]))


def route(target: "SshTarget") -> tuple[Hop, ...]:
    """List the jump hosts in order, followed by the node itself."""
    words = target.options
    file = words[(at := words.index("-F")) : at + 2] if "-F" in words else ()
    node = _look_up(target.host, (*shared_options(), *_options(*_own(target)), *words))
    names: tuple[str, ...] = ()
    jumps = node.jumps
    while jumps:
        if len(names := (*jumps, *names)) > MAX_JUMPS:
            raise UsageError(f"ProxyJump has more than {MAX_JUMPS} hops; check {names[0]} for a loop")
        # Only the first host of a chain may have jump hosts of its own.
        host, own = _destination(names[0])
        jumps = _look_up(host, (*own, *file)).jumps
    hops: list[Hop] = []
    for name in names:
        host, own = _destination(name)
        options = (*_through(hops), *shared_options(), *own, *file)
        hops.append(_with_control(_look_up(host, options)))
    return (*hops, _with_control(replace(node, options=(*_through(hops), *node.options))))


def _with_control(hop: Hop) -> Hop:
    """Assign a ControlPath that changes whenever the options, the keys, or known_hosts change."""
    files = [(path, path.stat().st_mtime_ns) for path in (*hop.key_files, *hop.known_hosts) if path.is_file()]
    name = sha256(repr((hop.options, hop.name, files)).encode()).hexdigest()[:16]
    return replace(hop, control=_home() / ".ansible" / "cp" / name)


def _destination(jump: str) -> tuple[str, tuple[str, ...]]:
    """Split [user@]host[:port] into the host and ssh options for the rest."""
    user, _, address = jump.rpartition("@")
    host, port = (match[1], match[2]) if (match := re.fullmatch(r"(.+):(\d+)", address)) else (address, "")
    settings = [f"User={user}"] if user else []
    settings += [f"Port={port}"] if port else []
    return host.strip("[]"), _options(*settings)


def _own(target: "SshTarget") -> Iterator[str]:
    """Yield the ssh settings that have their own inventory variables."""
    if target.port != SSH_PORT:
        yield f"Port={target.port}"
    if target.user:
        yield f"User={target.user}"
    if target.key_file:  # otherwise ssh-agent's keys are tried first, and sshd allows only a few attempts
        yield "IdentitiesOnly=yes"
        yield f'IdentityFile="{target.key_file}"'
    if target.proxy_jump:
        yield f"ProxyJump={target.proxy_jump}"


def _options(*settings: str) -> tuple[str, ...]:
    return tuple(word for setting in settings for word in ("-o", setting))


def _through(hops: Sequence[Hop]) -> tuple[str, ...]:
    """Build the ProxyCommand option that connects through these jump hosts."""
    if not hops:
        return ()
    program, *words = hops[-1].ssh()
    return _options(f"ProxyCommand={program} -W '[%h]:%p' {shlex.join(words).replace('%', '%%')}")


@cache
def _look_up(name: str, options: tuple[str, ...]) -> Hop:
    """Resolve a host's settings with `ssh -G`, once per process. This opens no connection."""
    argv = ("ssh", "-G", *options, "--", name)
    try:
        done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise CpkitError("ssh is not installed", hint="On Debian or Ubuntu: apt-get install openssh-client") from error
    if done.returncode:
        raise UsageError(f"invalid SSH configuration for {name}: {' '.join(done.stderr.split())}")
    settings: dict[str, list[str]] = {}
    for line in done.stdout.splitlines():
        key, _, value = line.partition(" ")
        settings.setdefault(key, []).append(value)
    jumps = settings.get("proxyjump", ["none"])[0]
    host, port = settings["hostname"][0], int(settings["port"][0])
    return Hop(
        name,
        options,
        host=host,
        port=port,
        user=settings["user"][0],
        key_files=_paths(settings.get("identityfile", ())),
        known_hosts=_paths(re.split(r"\s+(?=[/~])", settings["userknownhostsfile"][0])),
        known_name=settings.get("hostkeyalias", [host if port == SSH_PORT else f"[{host}]:{port}"])[0],
        jumps=() if jumps == "none" else tuple(jumps.split(",")),
    )


def _paths(texts: Iterable[str]) -> tuple[Path, ...]:
    return tuple(Path(re.sub("^~(?=/)", str(_home()), text)) for text in texts)


def _home() -> Path:
    """Return the home directory that ssh uses, which ignores HOME."""
    return Path(pwd.getpwuid(os.getuid()).pw_dir)


def ansible_variables(target: "SshTarget") -> dict[str, str | bool]:
    """Return the variables that make Ansible call ssh and sudo the same way as cpkit."""
    last = route(target)[-1]
    last.control.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    words = shlex.join([*last.ssh()[1:-2], *_options(f"ConnectTimeout={CONNECT_TIMEOUT:.0f}")])
    # Ansible skips sudo for root only if it knows the user's name.
    own = {"ansible_ssh_args": words, "ansible_become_method": "cpkit_sudo", "ansible_user": last.user}
    # Without pipelining, Ansible writes each module to the node's disk with its arguments, which can include keys.
    pipelining = {"ansible_pipelining": True, "ansible_ssh_pipelining": True}
    return {**own, **pipelining, "ansible_ssh_common_args": "", "ansible_ssh_extra_args": ""}


def connect(node: "Node", *, timeout: float = CONNECT_TIMEOUT) -> "Connection":
    """Connect to a node. The timeout applies separately to the node and to each jump host."""
    try:
        *jumps, last = route(node.ssh)
        for hop in jumps:
            _share(hop, timeout, "-O", "check")  # a jump host may not allow commands
        _share(last, timeout, command=("true",))
    except CpkitError as error:
        error.node = node.name
        raise
    return Connection(node, last)


def _share(hop: Hop, timeout: float, *probe: str, command: Sequence[str] = ()) -> None:
    """Reuse or open the shared connection to a host, because sshd and firewalls rate-limit new connections."""
    asked = time.monotonic()
    with _OPENING.setdefault(hop.control, threading.Lock()):
        if hop.control in _REFUSED:
            since, refusal = _REFUSED[hop.control]
            pause = REJECTED_FOR if isinstance(refusal, AuthenticationFailed) else 0
            if asked < since + pause:  # even without a pause, if it failed while this thread was waiting
                raise copy(refusal)
        if hop.control.exists():
            if not _call(hop, *probe, command=command):
                return
            _call(hop, "-O", "stop")  # lets the sessions of other processes finish
        hop.control.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            _open(hop, timeout)
        except Unreachable as error:
            _REFUSED[hop.control] = time.monotonic(), error
            raise


def _call(hop: Hop, *options: str, command: Sequence[str] = ()) -> int:
    """Run ssh over the shared connection, without ever opening a new one."""
    argv = (*hop.ssh("-T", *options, *_options("ControlMaster=no", "ProxyCommand=false")), *command)
    null = subprocess.DEVNULL
    process = subprocess.Popen(argv, stdin=null, stdout=null, stderr=null, start_new_session=True)
    timer = threading.Timer(PROBE_TIMEOUT, process.kill)  # wait() with a timeout would poll up to 50 ms apart
    timer.start()
    try:
        return process.wait()
    finally:
        timer.cancel()
        process.kill()


def _open(hop: Hop, timeout: float) -> None:
    """Open the shared connection, which ssh keeps in the background."""
    for pause in PAUSES:
        code, log = _greet(hop, timeout)
        if not code:
            return
        if not (pause and DROPPED.search(log)) or NOT_PASSED_ON.search(log) or LOCKED_OUT in log:
            break
        time.sleep(random.uniform(pause / 2, pause))  # noqa: S311 - jitter, not cryptography
    raise _refusal(hop, log)


def _greet(hop: Hop, timeout: float) -> tuple[int, str]:
    with TemporaryFile() as log:

        def text() -> str:
            return os.pread(log.fileno(), CHUNK, 0).decode(errors="replace").replace("\r", "")  # ssh is still writing

        process = subprocess.Popen(
            hop.ssh("-v", "-N"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,  # only cpkit handles Ctrl-C
        )
        try:
            for limit in (min(timeout, DIAL_TIMEOUT), timeout - DIAL_TIMEOUT):
                with suppress(subprocess.TimeoutExpired):
                    return process.wait(max(0.0, limit)), text()
                if not REACHED.search(text()):
                    break
            return FAILED, f"{text()}\n{'no response from sshd' if REACHED.search(text()) else 'timed out'}"
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()


def _refusal(hop: Hop, log: str) -> Unreachable:
    """Turn ssh's log of a failed connection into an error with a hint."""
    messages = [line for line in log.splitlines() if line.strip() and not NOISE.match(line)]
    key = match[1] if (match := re.search("Server host key: (.+)", log)) else "none"
    if "is marked as revoked" in log:
        return HostKeyChanged(f"the host key of {hop} is marked as revoked in known_hosts: {key}")
    if "IDENTIFICATION HAS CHANGED" in log:
        # Prefer ssh's own suggestion, which names the right file.
        suggestion = re.search(r"""ssh-keygen -f ["'](.+)["'] -R ["'](.+)["']""", log)
        file, name = suggestion.groups() if suggestion else (str(hop.known_hosts[0]), hop.known_name)
        return HostKeyChanged(
            f"the host key of {hop} has changed: {key}",
            hint="The connection may be intercepted. If the host was reinstalled, remove the old key: "
            f"ssh-keygen -R '{name}' -f {shlex.quote(file)}",
        )
    if "Host key verification failed" in log:
        add = f"add it: ssh-keyscan -p {hop.port} {hop.host} >> {shlex.quote(str(hop.known_hosts[0]))}"
        if hop.known_hosts[0] == Path("/dev/null"):
            add = (
                "override UserKnownHostsFile /dev/null from ~/.ssh/config in the inventory: "
                "ansible_ssh_common_args: -o UserKnownHostsFile=~/.ssh/known_hosts"
            )
        return HostKeyUnknown(
            f"the host key of {hop} is not in known_hosts: {key}",
            hint=f"Compare it with `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the host, then {add}",
        )
    if "Permission denied (" in log or "Too many authentication failures" in log:
        return AuthenticationFailed(
            f"{hop} rejected SSH user {hop.user} (keys tried: {', '.join(_tried(hop, log)) or 'none found'})",
            hint="Authorize a key with ssh-copy-id, load an encrypted key with ssh-add, or set "
            "ansible_ssh_private_key_file.",
        )
    reason = next((line for line in reversed(messages) if "UNKNOWN port" not in line), "no reason given")
    hint = "Check that the host is up, sshd is running, and ansible_host and ansible_port are correct."
    if NOT_PASSED_ON.search(log):
        reason = "the jump host cannot forward the connection"
        hint = f"{hint} On the jump host, sshd needs AllowTcpForwarding yes."
    if LOCKED_OUT in log:
        reason = "sshd is blocking this address after failed logins"
        hint = "Wait a few minutes. PerSourcePenalties in the host's sshd_config sets the duration."
    return Unreachable(f"SSH to {hop} failed: {reason}", hint=hint)


def _tried(hop: Hop, log: str) -> Iterator[str]:
    unusable = dict(re.findall('Load key "(.+)": (.+)', log))
    accepted = re.findall(r"Server accepts key: (.+?) \S+ SHA256:", log)
    for name in re.findall(r"Offering public key: (.+?) \S+ SHA256:", log):
        problem = unusable.pop(name, "accepted, but protected by a passphrase" if name in accepted else "")
        yield f"{name}: {problem}" if problem else name
    yield from (f"{name}: {problem}" for name, problem in unusable.items())
    yield from (
        f"{path}: No such file"
        for path in hop.key_files
        if f'IdentityFile="{path}"' in hop.options and not path.exists()
    )


@dataclass(frozen=True)
class Completed:
    """The result of a command."""

    rc: int
    stdout: bytes
    stderr: bytes

    @property
    def last_error(self) -> str:
        """The last line that the command wrote to stderr."""
        return (self.stderr.decode(errors="replace").strip() or f"exit code {self.rc}").splitlines()[-1].strip()


class Connection:
    """An open SSH connection. It is thread-safe."""

    def __init__(self, node: "Node", hop: Hop) -> None:
        self.node, self.user, self._hop = node, hop.user, hop
        self._running: set[subprocess.Popen[bytes]] = set()
        self._become: tuple[tuple[str, ...], bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Kill the commands that use this connection. ssh closes it after a minute of inactivity."""
        for process in [*self._running]:
            process.kill()

    def known_as(self, name: str) -> list[str]:
        """Return the node's known_hosts entries, rewritten for another host name."""
        hop, lines = self._hop, []
        for path in hop.known_hosts:
            argv = ("ssh-keygen", "-F", hop.known_name, "-f", str(path))
            entries = subprocess.run(argv, capture_output=True, text=True, check=False).stdout.splitlines()
            lines += [re.sub(r"^(@\S+ )?\S+", rf"\g<1>{name}", line) for line in entries if not line.startswith("#")]
        return lines

    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterable[bytes] = b"",
        sudo: bool = False,
        timeout: float,
        limit: int = LARGEST_OUTPUT,
    ) -> Completed:
        """Run a command and return its result, whatever the exit code.

        Raises CommandTimeout after `timeout` seconds, and EndlessOutput after `limit` bytes of output.
        """
        become, password = self._as_root(timeout) if sudo else ((), b"")
        chunks = chain([password], [stdin] if isinstance(stdin, bytes) else stdin)
        return self._execute(argv, become, chunks, timeout, limit)

    @contextmanager
    def sftp(self, *, timeout: float) -> "Iterator[SFTPClient]":
        """Open an SFTP session. The timeout applies to each response."""
        from paramiko import SFTPClient, SSHException

        near, far = socket.socketpair()
        near.settimeout(timeout)
        with near, far, self._start("sftp", "-s", stdin=far, stdout=far) as process:
            far.close()
            try:
                client = SFTPClient(cast("Any", _Stream(near)))
            except (SSHException, EOFError, OSError) as error:
                raise Unreachable(f"SFTP is not available: {error}", node=self.node.name) from error
            try:
                yield client
            finally:
                with suppress(OSError):  # the connection may already be closed
                    near.shutdown(socket.SHUT_RDWR)
                process.kill()

    @contextmanager
    def tunnel(self, port: int, host: str = "127.0.0.1") -> Iterator[tuple[str, int]]:
        """Forward a local (host, port) to an address as seen from the node, even if sshd forbids forwarding."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            threading.Thread(target=self._accept, args=(listener, (host, str(port))), daemon=True).start()
            try:
                yield listener.getsockname()[:2]
            finally:
                listener.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket, target: tuple[str, str]) -> None:
        with suppress(OSError):  # the tunnel was closed
            while True:
                near, _ = listener.accept()
                threading.Thread(target=self._relay, args=(near, target), daemon=True).start()

    def _relay(self, near: socket.socket, target: tuple[str, str]) -> None:
        # If nothing listens on the target or SSH fails, the client sees its connection closed.
        relay = shlex.join(["python3", "-ISc", RELAY, *target])
        # ssh makes its stdin, this socket, non-blocking. Python then waits for buffer space only if it has a timeout.
        near.settimeout(SLOWEST_CLIENT)
        with near, self._start(relay, stdin=near, stdout=subprocess.PIPE) as process, suppress(OSError):
            pipe = cast("IO[bytes]", process.stdout).fileno()
            data, begin = b"", BEGIN.encode()
            while begin not in data and len(data) < CHUNK and (more := os.read(pipe, CHUNK)):
                data += more
            near.sendall(data.partition(begin)[2])
            while data := os.read(pipe, CHUNK):
                near.sendall(data)

    @contextmanager
    def _start(self, command: str, *options: str, **streams: Any) -> Iterator[subprocess.Popen[bytes]]:
        """Start a command. If sshd's MaxSessions is reached, ssh opens another connection."""
        argv = (*self._hop.ssh("-T", *options, *_options("ControlMaster=no", "LogLevel=ERROR")), command)
        streams = {"stderr": subprocess.DEVNULL} | streams
        with subprocess.Popen(argv, start_new_session=True, **streams) as process:
            self._running.add(process)
            try:
                yield process
            finally:
                self._running.discard(process)
                process.kill()

    def _as_root(self, timeout: float) -> tuple[tuple[str, ...], bytes]:
        """Return the sudo command that goes before `sh`, and the password that it reads from stdin.

        sudo reads the password only if its rules require one. Every command therefore runs through `sh`, and that is
        tested first, so the password is never missing and never becomes a command's input.
        """
        ssh = self.node.ssh
        if not ssh.become or self.user == "root":
            return (), b""
        if not ssh.become_password:
            return SUDO_WITHOUT_PASSWORD, b""
        if self._become is None:
            become, password = SUDO_WITHOUT_PASSWORD, b""
            try:
                self._execute(["true"], become, [password], timeout)
            except SudoRefused:
                become, password = SUDO_WITH_PASSWORD, ssh.become_password.encode() + b"\n"
                self._execute(["true"], become, [password], timeout)
            self._become = become, password
        return self._become

    def _sudo_refused(self, reason: str) -> SudoRefused:
        hint = f"Pass --ask-become-pass, or allow {self.user} to use sudo without a password."
        if "must have a tty" in reason:
            hint = f"Allow sudo without a terminal, in /etc/sudoers.d: Defaults:{self.user} !requiretty"
        message = f"sudo failed for user {self.user}: {reason.removeprefix('sudo: ')}"
        return SudoRefused(message, hint=hint, node=self.node.name)

    def _execute(
        self,
        argv: Sequence[str],
        become: Sequence[str],
        stdin: Iterable[bytes],
        timeout: float,
        limit: int = LARGEST_OUTPUT,
    ) -> Completed:
        begin = f"printf '{BEGIN}'; printf '{BEGIN}' >&2"
        script = f"{begin}; {shlex.join(argv)}; rc=$?; test $rc != {FAILED} || rc=254; exit $rc"
        command = shlex.join(argv)[:200]
        errors: list[Exception] = []
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with self._start(shlex.join([*become, "sh", "-c", script]), **pipes) as process:
            # A daemon thread, not a pool, because it hangs with the host and must not block the exit.
            feeder = threading.Thread(target=_feed, args=(process.stdin, stdin, errors), daemon=True)
            feeder.start()
            output_limit = limit + len(BEGIN)
            outputs = [
                _Output(cast("IO[bytes]", pipe), output_limit, process) for pipe in (process.stdout, process.stderr)
            ]
            process.stdin = process.stdout = process.stderr = None  # each thread closes its own
            end = time.monotonic() + timeout
            outputs[0].join(timeout)  # wakes up immediately, whereas wait() polls up to 50 ms apart
            try:
                process.wait(max(0.0, end - time.monotonic()))
            except subprocess.TimeoutExpired as error:
                hint = "The host is overloaded or frozen, or the command is blocked."
                message = f"`{command}` did not finish within {timeout:g} s"
                raise CommandTimeout(message, hint=hint, node=self.node.name) from error
            for thread in (*outputs, feeder):
                thread.join()
        if any(output.endless for output in outputs):
            hint = "The output was discarded. Run the command on the node to see what it prints."
            raise EndlessOutput(f"`{command}` wrote more than {limit >> 20} MiB", hint=hint, node=self.node.name)
        if errors:
            raise errors[0]
        done = Completed(process.returncode, *(bytes(output.data).split(BEGIN.encode(), 1)[-1] for output in outputs))
        if done.rc == FAILED or done.rc < 0:
            raise Unreachable(f"SSH failed while running `{command}`: {done.last_error}", node=self.node.name)
        if become and done.rc and BEGIN.encode() not in outputs[0].data:  # the command never started
            raise self._sudo_refused(done.last_error)
        return done


class _Output(threading.Thread):
    """Reads a command's output, and kills the command if it exceeds the limit."""

    def __init__(self, pipe: IO[bytes], limit: int, process: subprocess.Popen[bytes]) -> None:
        super().__init__(daemon=True)
        self.data, self.endless = bytearray(), False
        self._pipe, self._limit, self._process = pipe, limit, process
        self.start()

    def run(self) -> None:
        with self._pipe:
            while not self.endless and (data := os.read(self._pipe.fileno(), CHUNK)):
                self.data += data
                self.endless = len(self.data) > self._limit
        if self.endless:
            self._process.kill()


def _feed(pipe: IO[bytes], stdin: Iterable[bytes], errors: list[Exception]) -> None:
    with suppress(BrokenPipeError), pipe:  # a command need not read its input
        for data in _watched(stdin, errors):
            pipe.write(data)
            pipe.flush()


def _watched(stdin: Iterable[bytes], errors: list[Exception]) -> Iterator[bytes]:
    try:
        yield from stdin
    except Exception as error:
        errors.append(error)


class _Stream:
    """Presents a socket to paramiko as a channel. With a plain socket, paramiko would ignore the timeout."""

    def __init__(self, sock: socket.socket) -> None:
        self.recv, self.send, self.close, self.settimeout = sock.recv, sock.send, sock.close, sock.settimeout
        self.get_name = lambda: "sftp"
        self.recv_ready = lambda: bool(select.select([sock], [], [], 0)[0])


def fan_out(nodes: Sequence[N], work: Callable[[N], T], *, deadline: float) -> dict[str, T | CpkitError]:
    """Run `work` for all nodes concurrently, and return each node's result or error within `deadline` seconds."""
    results: SimpleQueue[tuple[str, T | CpkitError]] = SimpleQueue()
    for node in nodes:
        # Daemon threads, not a pool, so that a hung node blocks neither the others nor the exit.
        threading.Thread(target=lambda node=node: results.put((node.name, _attempt(work, node))), daemon=True).start()
    end = time.monotonic() + deadline
    finished: dict[str, T | CpkitError] = {}
    with suppress(Empty):
        while len(finished) < len(nodes):
            name, result = results.get(timeout=max(0.0, end - time.monotonic()))
            finished[name] = result
    late = {node.name: Unreachable(f"timed out after {deadline:g} s", node=node.name) for node in nodes}
    return {name: finished.get(name, error) for name, error in late.items()}


def first_answer(nodes: Sequence[N], work: Callable[[N], T]) -> T:
    """Return the result from the first node where `work` succeeds. If all fail, raise the first error."""
    errors = []
    for node in nodes:
        try:
            return work(node)
        except CpkitError as error:
            errors.append(error)
    raise errors[0]


def _attempt(work: Callable[[N], T], node: N) -> T | CpkitError:
    try:
        return work(node)
    except CpkitError as error:
        error.node = error.node or node.name
        return error
    except Exception as error:
        wrapped = CpkitError(f"unexpected {type(error).__name__}: {error}", node=node.name)
        wrapped.__cause__ = error
        return wrapped


def read_files(connection: Connection, paths: Sequence[str], *, timeout: float) -> dict[str, bytes]:
    """Read several files as root, with one command."""
    relative = [path.lstrip("/") for path in paths]
    argv = ["tar", "--create", "--file=-", "--dereference", "--directory=/", "--", *relative]
    done = connection.run(argv, sudo=True, timeout=timeout, limit=LARGEST_FILES)
    if done.rc:
        reason = done.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise CpkitError(f"cannot read files: {reason}", node=connection.node.name)
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        contents = [archive.extractfile(member) for member in archive]
        return {path: content.read() if content else b"" for path, content in zip(paths, contents, strict=True)}
