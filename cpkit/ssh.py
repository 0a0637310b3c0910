"""Reach nodes with the user's own ssh: commands, files, and ports."""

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
CONNECT_TIMEOUT = 10.0  # seconds for a machine to greet
DIAL_TIMEOUT = 4.0  # seconds, longer than the first two retransmissions of a lost SYN; a busy machine accepts at once
# -k ignores an earlier password, so that sudo always asks for one or never does. Its messages must not be translated.
SUDO = ("env", "LC_ALL=C", "sudo", "-k")
SUDO_WITHOUT_PASSWORD: tuple[str, ...] = (*SUDO, "-n", "--")
SUDO_WITH_PASSWORD = (*SUDO, "-S", "-p", "", "--")
FAILED = 255  # what ssh exits with when the connection fails
CHUNK = 1 << 20
LARGEST_OUTPUT = 128 << 20  # bytes; kubectl's list of the 5000 nodes that Kubernetes supports has fewer
LARGEST_FILES = 16 << 20  # bytes of the keys, certificates and settings that are read at once
PROBE_TIMEOUT = 2.0  # seconds for an open connection to show that the machine still answers
SLOWEST_CLIENT = 3600.0  # seconds in which the client of a tunnel may read nothing
REJECTED_FOR = 10.0  # seconds until the next attempt: sshd locks out who fails more often than every 5 seconds
PAUSES = (0.5, 1.0, 2.0, 0.0)  # seconds before sshd is asked again that had too many new connections
DROPPED = re.compile("kex_exchange_identification: .*(closed by remote host|reset by peer)")
LOCKED_OUT = "Not allowed at this time"  # sshd's penalty for failed logins
NOT_PASSED_ON = re.compile("Stdio forwarding request failed|stdio forwarding failed")
REACHED = re.compile("debug1: (Connection established|Executing proxy command)")
NOISE = re.compile("debug1: |Authenticated to |Pseudo-terminal |@")
_OPENING: dict[Path, threading.Lock] = {}  # whoever comes first opens the connection that the others share
_REFUSED: dict[Path, tuple[float, Unreachable]] = {}

BEGIN = "<cpkit begins>"  # written first by every command: the login shell's start files may have printed something
# Passes a connection on to a port of the node, where sshd forwards none. It ends with the server, or with its channel.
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
    """The node's host key is in no known_hosts file, so nothing was sent to it."""


class HostKeyChanged(Unreachable):
    """The node's host key is not the one in known_hosts, so nothing was sent to it."""


class AuthenticationFailed(Unreachable):
    """The node accepted none of the user's keys."""


class SudoRefused(Unreachable):
    """The user may not become root on the node, or not with this password."""


class CommandTimeout(Unreachable):
    """A command did not finish in time, so what it did is unknown."""


class EndlessOutput(Unreachable):
    """A command wrote more than anybody needs, so it was cut off."""


@dataclass(frozen=True)
class Hop:
    """An SSH server on the way to a node, or the node itself, as ssh understands its own configuration."""

    name: str  # as ssh is given it
    options: tuple[str, ...]
    host: str
    port: int
    user: str
    key_files: tuple[Path, ...]
    known_hosts: tuple[Path, ...]
    jumps: tuple[str, ...]
    known_name: str  # what known_hosts calls it
    control: Path = Path()  # where ssh finds the open connection; cpkit's other processes and Ansible share it

    def __str__(self) -> str:
        return host_port(self.host, self.port)

    def ssh(self, *more: str) -> tuple[str, ...]:
        """The command line that connects there, with more options; only a command may follow."""
        return ("ssh", *more, *_options(f"ControlPath={self.control}"), *self.options, "--", self.name)


@cache
def shared_options() -> tuple[str, ...]:
    """The options that Ansible gives to ssh, and cpkit as well."""
    settings = ConfigParser(interpolation=None)
    settings.read(ansible_root() / "playbooks" / "ansible.cfg", encoding="utf-8")
    return tuple(shlex.split(settings["ssh_connection"]["ssh_args"]))


def route(target: "SshTarget") -> tuple[Hop, ...]:
    """The SSH servers to connect to in turn, as ssh understands its configuration; the node is the last."""
    words = target.options
    file = words[(at := words.index("-F")) : at + 2] if "-F" in words else ()
    node = _look_up(target.host, (*shared_options(), *_options(*_own(target)), *words))
    names: tuple[str, ...] = ()
    jumps = node.jumps
    while jumps:
        if len(names := (*jumps, *names)) > MAX_JUMPS:
            raise UsageError(f"ProxyJump leads through more than {MAX_JUMPS} hosts; does {names[0]} lead to itself?")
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
    """Give a connection its place: another one as soon as its options, its keys or known_hosts change."""
    files = [(path, path.stat().st_mtime_ns) for path in (*hop.key_files, *hop.known_hosts) if path.is_file()]
    name = sha256(repr((hop.options, hop.name, files)).encode()).hexdigest()[:16]
    return replace(hop, control=_home() / ".ansible" / "cp" / name)


def _destination(jump: str) -> tuple[str, tuple[str, ...]]:
    """A jump host's name, and the options for the rest of [user@]host[:port]."""
    user, _, place = jump.rpartition("@")
    host, port = (found[1], found[2]) if (found := re.fullmatch(r"(.+):(\d+)", place)) else (place, "")
    settings = [f"User={user}"] if user else []
    settings += [f"Port={port}"] if port else []
    return host.strip("[]"), _options(*settings)


def _own(target: "SshTarget") -> Iterator[str]:
    """What an inventory says in variables of their own."""
    if target.port != SSH_PORT:
        yield f"Port={target.port}"
    if target.user:
        yield f"User={target.user}"
    if target.key_file:  # without the first, the agent's other keys go before it, and sshd accepts few attempts
        yield "IdentitiesOnly=yes"
        yield f'IdentityFile="{target.key_file}"'
    if target.proxy_jump:
        yield f"ProxyJump={target.proxy_jump}"


def _options(*settings: str) -> tuple[str, ...]:
    return tuple(word for setting in settings for word in ("-o", setting))


def _through(hops: Sequence[Hop]) -> tuple[str, ...]:
    """The option of ssh to go through these servers, of which the last one is reached through the others."""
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
        raise UsageError(f"ssh cannot be used for {name}: {' '.join(done.stderr.split())}")
    found: dict[str, list[str]] = {}
    for line in done.stdout.splitlines():
        key, _, value = line.partition(" ")
        found.setdefault(key, []).append(value)
    jumps = found.get("proxyjump", ["none"])[0]
    host, port = found["hostname"][0], int(found["port"][0])
    return Hop(
        name,
        options,
        host=host,
        port=port,
        user=found["user"][0],
        key_files=_paths(found.get("identityfile", ())),
        known_hosts=_paths(re.split(r"\s+(?=[/~])", found["userknownhostsfile"][0])),
        known_name=found.get("hostkeyalias", [host if port == SSH_PORT else f"[{host}]:{port}"])[0],
        jumps=() if jumps == "none" else tuple(jumps.split(",")),
    )


def _paths(texts: Iterable[str]) -> tuple[Path, ...]:
    return tuple(Path(re.sub("^~(?=/)", str(_home()), text)) for text in texts)


def _home() -> Path:
    """The home directory that ssh goes by, whatever HOME is."""
    return Path(pwd.getpwuid(os.getuid()).pw_dir)


def ansible_variables(target: "SshTarget") -> dict[str, str | bool]:
    """What has Ansible call ssh and sudo as cpkit does."""
    last = route(target)[-1]
    last.control.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    words = shlex.join([*last.ssh()[1:-2], *_options(f"ConnectTimeout={CONNECT_TIMEOUT:.0f}")])
    # Ansible needs no sudo for root, which it has to know by name.
    own = {"ansible_ssh_args": words, "ansible_become_method": "cpkit_sudo", "ansible_user": last.user}
    # Without pipelining, Ansible copies each module to the node's disk with its arguments, and so with keys.
    pipelining = {"ansible_pipelining": True, "ansible_ssh_pipelining": True}
    return {**own, **pipelining, "ansible_ssh_common_args": "", "ansible_ssh_extra_args": ""}


def connect(node: "Node", *, timeout: float = CONNECT_TIMEOUT) -> "Connection":
    """Connect to a node; it has this time for the whole greeting, and so has each of its jump hosts."""
    try:
        *jumps, last = route(node.ssh)
        for hop in jumps:
            _share(hop, timeout, "-O", "check")  # it may run no commands
        _share(last, timeout, command=("true",))
    except CpkitError as error:
        error.node = node.name
        raise
    return Connection(node, last)


def _share(hop: Hop, timeout: float, *probe: str, command: Sequence[str] = ()) -> None:
    """Use the open connection to a server, or open it: sshd and firewalls refuse many new ones."""
    asked = time.monotonic()
    with _OPENING.setdefault(hop.control, threading.Lock()):
        if hop.control in _REFUSED:
            since, refusal = _REFUSED[hop.control]
            pause = REJECTED_FOR if isinstance(refusal, AuthenticationFailed) else 0
            if asked < since + pause:  # also without a pause, if it was refused while this one waited
                raise copy(refusal)
        if hop.control.exists():
            if not _call(hop, *probe, command=command):
                return
            _call(hop, "-O", "stop")  # what others have begun over it may end
        hop.control.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            _open(hop, timeout)
        except Unreachable as error:
            _REFUSED[hop.control] = time.monotonic(), error
            raise


def _call(hop: Hop, *options: str, command: Sequence[str] = ()) -> int:
    """Call ssh for an open connection; never for a new one."""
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
    """Have ssh connect and go to the background, where other calls of it find the connection."""
    for pause in PAUSES:
        code, log = _greet(hop, timeout)
        if not code:
            return
        if not (pause and DROPPED.search(log)) or NOT_PASSED_ON.search(log) or LOCKED_OUT in log:
            break
        time.sleep(random.uniform(pause / 2, pause))  # noqa: S311 - no secret
    raise _refusal(hop, log)


def _greet(hop: Hop, timeout: float) -> tuple[int, str]:
    with TemporaryFile() as log:

        def text() -> str:
            return os.pread(log.fileno(), CHUNK, 0).decode(errors="replace").replace("\r", "")  # ssh goes on writing

        process = subprocess.Popen(
            hop.ssh("-v", "-N"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,  # Ctrl-C is for cpkit alone
        )
        try:
            for limit in (min(timeout, DIAL_TIMEOUT), timeout - DIAL_TIMEOUT):
                with suppress(subprocess.TimeoutExpired):
                    return process.wait(max(0.0, limit)), text()
                if not REACHED.search(text()):
                    break
            return FAILED, f"{text()}\n{'no answer' if REACHED.search(text()) else 'timed out'}"
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()


def _refusal(hop: Hop, log: str) -> Unreachable:
    """Say in cpkit's words why ssh did not connect."""
    said = [line for line in log.splitlines() if line.strip() and not NOISE.match(line)]
    key = found[1] if (found := re.search("Server host key: (.+)", log)) else "none"
    if "is marked as revoked" in log:
        return HostKeyChanged(f"the host key of {hop} is marked as revoked in known_hosts: {key}")
    if "IDENTIFICATION HAS CHANGED" in log:
        # As ssh says it, which knows the file.
        said_so = re.search(r"""ssh-keygen -f ["'](.+)["'] -R ["'](.+)["']""", log)
        file, name = said_so.groups() if said_so else (str(hop.known_hosts[0]), hop.known_name)
        return HostKeyChanged(
            f"the host key of {hop} has changed: {key}",
            hint="Somebody may intercept the connection. If the machine was reinstalled, remove the old key: "
            f"ssh-keygen -R '{name}' -f {shlex.quote(file)}",
        )
    if "Host key verification failed" in log:
        add = f"add it: ssh-keyscan -p {hop.port} {hop.host} >> {shlex.quote(str(hop.known_hosts[0]))}"
        if hop.known_hosts[0] == Path("/dev/null"):
            add = (
                "have ssh keep it in a file, as ~/.ssh/config has UserKnownHostsFile /dev/null: "
                "ansible_ssh_common_args: -o UserKnownHostsFile=~/.ssh/known_hosts"
            )
        return HostKeyUnknown(
            f"the host key of {hop} is not in known_hosts: {key}",
            hint=f"Compare it with `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the machine, then {add}",
        )
    if "Permission denied (" in log or "Too many authentication failures" in log:
        return AuthenticationFailed(
            f"{hop} rejected SSH user {hop.user} (keys tried: {', '.join(_tried(hop, log)) or 'none found'})",
            hint="Authorize one with ssh-copy-id, load an encrypted one with ssh-add, or set "
            "ansible_ssh_private_key_file.",
        )
    reason = next((line for line in reversed(said) if "UNKNOWN port" not in line), "no reason given")
    hint = "Is the machine up, is sshd running, and are ansible_host and ansible_port right?"
    if NOT_PASSED_ON.search(log):
        reason = "the jump host does not connect to it"
        hint = f"{hint} On the jump host, sshd needs AllowTcpForwarding yes."
    if LOCKED_OUT in log:
        reason = "it has locked this address out, as logins from here have failed"
        hint = "Wait some minutes. How long it lasts: PerSourcePenalties in the machine's sshd_config."
    return Unreachable(f"SSH to {hop} failed: {reason}", hint=hint)


def _tried(hop: Hop, log: str) -> Iterator[str]:
    unusable = dict(re.findall('Load key "(.+)": (.+)', log))
    accepted = re.findall(r"Server accepts key: (.+?) \S+ SHA256:", log)
    for name in re.findall(r"Offering public key: (.+?) \S+ SHA256:", log):
        wrong = unusable.pop(name, "accepted, but encrypted with a password" if name in accepted else "")
        yield f"{name}: {wrong}" if wrong else name
    yield from (f"{name}: {wrong}" for name, wrong in unusable.items())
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
        """The last line the command wrote to stderr."""
        return (self.stderr.decode(errors="replace").strip() or f"exit code {self.rc}").splitlines()[-1].strip()


class Connection:
    """An open SSH connection; safe to use from several threads."""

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
        """End everything that runs over the connection; ssh closes it when nobody has used it for a minute."""
        for process in [*self._running]:
            process.kill()

    def known_as(self, name: str) -> list[str]:
        """The lines of known_hosts that this machine trusts the node by, for another name of it."""
        hop, lines = self._hop, []
        for path in hop.known_hosts:
            argv = ("ssh-keygen", "-F", hop.known_name, "-f", str(path))
            found = subprocess.run(argv, capture_output=True, text=True, check=False).stdout.splitlines()
            lines += [re.sub(r"^(@\S+ )?\S+", rf"\g<1>{name}", line) for line in found if not line.startswith("#")]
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
        """Run a command and wait for its end, whatever its exit code.

        One that does not finish in time raises CommandTimeout, and one that writes more bytes than the limit
        EndlessOutput.
        """
        become, password = self._as_root(timeout) if sudo else ((), b"")
        given = chain([password], [stdin] if isinstance(stdin, bytes) else stdin)
        return self._execute(argv, become, given, timeout, limit)

    @contextmanager
    def sftp(self, *, timeout: float) -> "Iterator[SFTPClient]":
        """Open the node's files; every answer must come within the timeout."""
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
                with suppress(OSError):  # the connection may be gone
                    near.shutdown(socket.SHUT_RDWR)
                process.kill()

    @contextmanager
    def tunnel(self, port: int, host: str = "127.0.0.1") -> Iterator[tuple[str, int]]:
        """Have a local (host, port) lead to a port as the node sees it, whether or not its sshd forwards any."""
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
        # When nothing listens over there, or SSH is gone, the client just sees its connection closed.
        relay = shlex.join(["python3", "-ISc", RELAY, *target])
        # ssh makes its input non-blocking, which is this same socket: only with a time-out does Python wait for room.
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
        """Run a command over the connection; when sshd allows no more sessions on it, ssh opens another."""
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
        what = shlex.join(argv)[:200]
        errors: list[Exception] = []
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with self._start(shlex.join([*become, "sh", "-c", script]), **pipes) as process:
            # Not from a pool: when a machine hangs, so does this thread, and must hold up nothing.
            feeder = threading.Thread(target=_feed, args=(process.stdin, stdin, errors), daemon=True)
            feeder.start()
            most = limit + len(BEGIN)
            outputs = [_Output(cast("IO[bytes]", pipe), most, process) for pipe in (process.stdout, process.stderr)]
            process.stdin = process.stdout = process.stderr = None  # each thread closes its own
            end = time.monotonic() + timeout
            outputs[0].join(timeout)  # wakes up immediately, whereas wait() polls up to 50 ms apart
            try:
                process.wait(max(0.0, end - time.monotonic()))
            except subprocess.TimeoutExpired as error:
                hint = "The machine is overloaded or frozen, or the command waits for something."
                text = f"`{what}` did not finish within {timeout:g} s"
                raise CommandTimeout(text, hint=hint, node=self.node.name) from error
            for thread in (*outputs, feeder):
                thread.join()
        if any(output.endless for output in outputs):
            hint = "It was cut off, and nothing of it was used. Run it on the node to see what it writes."
            raise EndlessOutput(f"`{what}` wrote more than {limit >> 20} MiB", hint=hint, node=self.node.name)
        if errors:
            raise errors[0]
        done = Completed(process.returncode, *(bytes(output.data).split(BEGIN.encode(), 1)[-1] for output in outputs))
        if done.rc == FAILED or done.rc < 0:
            raise Unreachable(f"SSH failed while running `{what}`: {done.last_error}", node=self.node.name)
        if become and done.rc and BEGIN.encode() not in outputs[0].data:  # the command never started
            raise self._sudo_refused(done.last_error)
        return done


class _Output(threading.Thread):
    """Reads what a command writes, and ends it when that is too much."""

    def __init__(self, pipe: IO[bytes], limit: int, process: subprocess.Popen[bytes]) -> None:
        super().__init__(daemon=True)
        self.data, self.endless = bytearray(), False
        self._pipe, self._limit, self._process = pipe, limit, process
        self.start()

    def run(self) -> None:
        """Read to the end, or to the limit."""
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
    """A socket that paramiko takes for one of its channels; for a plain socket it waits without end."""

    def __init__(self, sock: socket.socket) -> None:
        self.recv, self.send, self.close, self.settimeout = sock.recv, sock.send, sock.close, sock.settimeout
        self.get_name = lambda: "sftp"
        self.recv_ready = lambda: bool(select.select([sock], [], [], 0)[0])


def fan_out(nodes: Sequence[N], work: Callable[[N], T], *, deadline: float) -> dict[str, T | CpkitError]:
    """Do the same for all nodes at once; return each node's result or error, at the latest after `deadline` seconds."""
    results: SimpleQueue[tuple[str, T | CpkitError]] = SimpleQueue()
    for node in nodes:
        # Daemons, not a pool: a thread that hangs must hold up neither the others nor the exit.
        threading.Thread(target=lambda node=node: results.put((node.name, _attempt(work, node))), daemon=True).start()
    end = time.monotonic() + deadline
    found: dict[str, T | CpkitError] = {}
    with suppress(Empty):
        while len(found) < len(nodes):
            name, result = results.get(timeout=max(0.0, end - time.monotonic()))
            found[name] = result
    late = {node.name: Unreachable(f"no result within {deadline:g} s", node=node.name) for node in nodes}
    return {name: found.get(name, error) for name, error in late.items()}


def first_answer(nodes: Sequence[N], work: Callable[[N], T]) -> T:
    """Ask one node after the other for what each could say; if none answers, raise the first one's error."""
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
    """Read several files of root in one command."""
    relative = [path.lstrip("/") for path in paths]
    argv = ["tar", "--create", "--file=-", "--dereference", "--directory=/", "--", *relative]
    done = connection.run(argv, sudo=True, timeout=timeout, limit=LARGEST_FILES)
    if done.rc:
        reason = done.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise CpkitError(f"cannot read files: {reason}", node=connection.node.name)
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        contents = [archive.extractfile(member) for member in archive]
        return {path: content.read() if content else b"" for path, content in zip(paths, contents, strict=True)}
