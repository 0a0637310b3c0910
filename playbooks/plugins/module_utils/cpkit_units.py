"""Start and restart systemd units, and compare what runs with the unit's files."""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

COMMAND = re.compile(r"^ExecStart=((?:.*\\\n)*.*)$", re.MULTILINE)
SETTING = re.compile(r"^ExecStartPre=sysctl .*?(\S+)=(\S+)$", re.MULTILINE)  # of the kernel
SETTINGS = Path("/proc/sys")
UNITS = Path("/etc/systemd/system")
PENDING = Path("/run/cpkit")  # gone after a reboot, when every unit runs with its new files
# A restore starts etcd once without its initial check, which makes no difference once it runs.
CHECK, UNCHECKED = "InitialCorruptCheck=true", "InitialCorruptCheck=false"
PATIENCE = 30.0  # seconds after its first failure that a unit may still start in
LONGEST_MESSAGE = 300  # characters of a line of a journal
MOVED = re.compile(r"^(?:read|write)_bytes: (\d+)$", re.MULTILINE)  # from and to disks
BUSY = 1 << 20  # bytes; an etcd that waits for others moves less while systemd waits for it
EXPANDED = re.compile("[\"'$%\\\\]")  # systemd replaces these in a command
API_METRICS = (
    *("env", "NO_PROXY=*", "/opt/cpkit/kubectl/current/kubectl", "--kubeconfig=/etc/kubernetes/admin.conf"),
    *("--server=https://127.0.0.1:6443", "--request-timeout=10s", "get", "--raw=/metrics"),
)
REFUSALS = re.compile(r'^apiserver_authentication_config_controller_automatic_reloads_total.*"failure".*', re.MULTILINE)
RELOAD_TIME = 20.0  # seconds; an API server waits for a silent issuer for 60, and keeps what it had


class UnitFailed(Exception):
    """The message contains the end of the unit's journal."""


def systemctl(*words: str, check: bool = True) -> str:
    done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
    if check and done.returncode:
        raise UnitFailed(done.stderr.strip() or done.stdout.strip())
    return done.stdout


def properties(unit: str) -> dict[str, str]:
    names = "ActiveState,UnitFileState,NeedDaemonReload,MainPID"
    lines = systemctl("show", unit, f"--property={names}", check=False).splitlines()
    state = dict(line.partition("=")[::2] for line in lines)
    if state.get("UnitFileState") == "disabled":  # which systemd may remember from before the unit was enabled
        state["UnitFileState"] = systemctl("is-enabled", unit, check=False).strip()
    return state


def is_up(state: dict[str, str]) -> bool:
    return state.get("ActiveState") in {"active", "reloading"}


def is_alive(state: dict[str, str]) -> bool:
    """Whether a unit runs or is starting, perhaps with earlier files."""
    return state.get("ActiveState", "inactive") not in {"inactive", "failed"}


def pending(unit: str) -> Path:
    """The file that exists from before the files of a unit that is alive change until it is restarted."""
    return PENDING / f"{unit.removesuffix('.service')}.service.pending"


def stale(unit: str, text: str = "") -> str:
    """Why a running unit has to be restarted although its files are right; empty if it has not.

    `text` is the unit's file, which is read if it is not given; a package's own unit has none.
    """
    state = properties(unit)
    if not is_up(state):
        return ""
    path = UNITS / unit
    text = text or (path.read_text() if path.is_file() else "")
    command = COMMAND.search(text)
    words = command.group(1).replace("\\\n", " ").split() if command else []
    process = Path("/proc") / state.get("MainPID", "0")
    try:
        program = str((process / "exe").readlink())
        started = (process / "cmdline").read_text().rstrip("\0").split("\0")
    except OSError:
        program, started = "", []
    if program and words and Path(words[0]).is_absolute() and Path(program) != Path(words[0]).resolve():
        return f"{unit} runs {program}"
    if started and words and not EXPANDED.search(" ".join(words)):
        differ = set(words[1:]) ^ {word.replace(UNCHECKED, CHECK) for word in started[1:]}
        if differ:
            return f"{unit} was started with other flags: {', '.join(sorted({word.split('=')[0] for word in differ}))}"
    for name, value in SETTING.findall(text):
        found = (SETTINGS / name.replace(".", "/")).read_text().strip()
        if found != value:
            return f"{name} is {found}, and {unit} sets it to {value} when it starts"
    return f"{unit} was not restarted after its files changed" if pending(unit).exists() else ""


def missing(unit: str) -> str:
    """What a unit needs to run now and after a reboot: start, enable, or nothing."""
    state = properties(unit)
    if not is_up(state):
        return "start"
    return "" if state.get("UnitFileState") in {"enabled", "static"} else "enable"


def is_settled(unit: str) -> bool:
    """Whether a unit is enabled, is running, and needs no restart."""
    return not missing(unit) and not stale(unit)


def bring_up(unit: str, change: str = "", timeout_scale: int = 1) -> str:
    """Enable and start a unit, or `change` it by restart or reload if it runs; return what was done."""
    action = missing(unit)
    if change and action != "start":
        action = change
    if not action:
        return ""
    systemctl("enable", "--quiet", "--no-reload", unit)
    if action == "restart":
        restart([unit])
    elif action != "enable":
        if action == "start":
            systemctl("reset-failed", unit, check=False)
        verb = "restart" if action == "start" and pending(unit).exists() else action
        try:
            _change([unit], verb, patience=PATIENCE * timeout_scale if action == "start" else 0.0)
        except UnitFailed as error:
            raise UnitFailed(f"{unit} did not {action}: {error}\n{journal(unit)}") from error
    return action


def _change(units: list[str], verb: str, patience: float = 0.0) -> None:
    """Start or restart units, and wait for as long as etcd makes progress.

    Its unit has systemd give up waiting after a while, and let it go on: it may have gigabytes to copy or to read. With
    patience, other units may fail for so many seconds, as long as systemd starts them again: what they need of the API
    or of other nodes may still come.
    """
    moved, deadline = 0, 0.0
    while True:
        try:
            systemctl(verb, *units)  # waits for the next start, if that is due already
        except UnitFailed:
            before, moved = moved, _moved_by_etcd()
            deadline = deadline or time.monotonic() + patience
            # One that took too long is still being stopped before its next start.
            hopeful = time.monotonic() < deadline and all(is_alive(properties(unit)) for unit in units)
            if not hopeful and moved - before < BUSY:
                raise
            verb = "start"
        else:
            return


def _moved_by_etcd() -> int:
    """The bytes that an etcd which is starting has read from disks and written to them."""
    state = properties("etcd.service")
    if state.get("ActiveState") != "activating":
        return 0
    try:
        return sum(map(int, MOVED.findall((Path("/proc") / state["MainPID"] / "io").read_text())))
    except OSError:
        return 0


def restart(units: list[str]) -> None:
    """Restart units, given in the order of their start, or reload those that can.

    Invariant: an API server, which uses only the etcd of its own node, is stopped before that etcd. The jobs are
    systemd's, so what is stopped is started again even if this process dies.
    """
    names = [unit.removesuffix(".service") for unit in units]
    if "etcd" in names and "kube-apiserver" not in names and is_up(properties("kube-apiserver")):
        names.insert(names.index("etcd") + 1, "kube-apiserver")
    try:
        _change(names[::-1], "reload-or-restart")
    except UnitFailed as error:
        failed = [name for name in names if not is_up(properties(name))]
        raise UnitFailed(f"{error}\n{''.join(map(journal, failed))}") from error
    for name in names:
        pending(name).unlink(missing_ok=True)


def wait_until_ready(unit: str, url: str, authority: str, timeout: float) -> None:
    """Wait until the URL answers 200."""
    import ssl  # these imports take a sixth of a module's run, and most runs do not need them
    import urllib.error
    import urllib.request

    context = ssl.create_default_context(cafile=authority or None)
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    opener = urllib.request.build_opener(*handlers)  # the machine may have a proxy for everything else
    deadline = time.monotonic() + timeout
    reason = "no answer yet"
    while (began := time.monotonic()) < deadline:
        try:
            with opener.open(url, timeout=max(2, timeout / 10)):
                return
        except urllib.error.HTTPError as error:
            reason = error.read().decode(errors="replace").strip()
        except OSError as error:
            reason = str(error)
        # On a slow host, abandoned or back-to-back requests would keep the service too busy to finish starting.
        time.sleep(min(max(0.1, 2 * (time.monotonic() - began)), 10))
    raise UnitFailed(f"{unit} runs, but {url} was not ready within {timeout:.0f} s: {reason}\n{journal(unit)}")


def wait_for_command(unit: str, command: list[str], timeout: float) -> None:
    """Wait until a command succeeds."""
    deadline = time.monotonic() + timeout
    while (done := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        if time.monotonic() > deadline:
            reason = f"{' '.join(command)}: {done.stderr.strip()}"
            raise UnitFailed(f"{unit} is running, but was not ready within {timeout:.0f} s: {reason}\n{journal(unit)}")
        time.sleep(0.2)


def reload_authentication(path: Path, write: Callable[[], None]) -> bool:
    """Write the authentication configuration of an API server that runs; return whether it has taken it."""

    def metrics() -> str:
        return subprocess.run(API_METRICS, capture_output=True, text=True, check=False).stdout

    before = metrics()
    write()
    digest, deadline = hashlib.sha256(path.read_bytes()).hexdigest(), time.monotonic() + RELOAD_TIME
    while digest not in (now := metrics()):
        if before and now and REFUSALS.findall(now) != REFUSALS.findall(before):
            raise UnitFailed(f"kube-apiserver refuses {path}:\n{_last_refusal()}")
        if time.monotonic() > deadline:
            return False
        time.sleep(1)
    return True


def _last_refusal() -> str:
    command = ["journalctl", "--no-pager", "--output=cat", "--lines=500", "--unit=kube-apiserver"]
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    reasons = re.findall(r'authentication config" err=(<\n.*?\n >|[^\n]*)', lines, re.DOTALL)
    return reasons[-1].strip("<>\n ")[: 3 * LONGEST_MESSAGE] if reasons else journal("kube-apiserver")


def journal(unit: str) -> str:
    """The last messages of a unit, without repetitions and structured details."""
    command = ["journalctl", "--no-pager", "--output=cat", "--lines=40", f"--unit={unit}"]
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    messages = [message[:LONGEST_MESSAGE] for message in map(_message, lines) if message]
    return "".join(f"  {message}\n" for message in list(dict.fromkeys(messages))[-12:])


def _message(line: str) -> str:
    """A warning or an error of etcd in plain text; other lines as they are."""
    try:
        entry = json.loads(line)
        level, message = entry["level"], entry["msg"]
    except (ValueError, TypeError, KeyError):
        return line.rstrip()
    if level in {"debug", "info"}:
        return ""
    return f"{level}: {message}" + (f": {entry['error']}" if entry.get("error") else "")
