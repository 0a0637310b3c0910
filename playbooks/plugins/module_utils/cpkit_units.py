"""Start and restart systemd units, and compare running units with their files."""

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
SETTING = re.compile(r"^ExecStartPre=sysctl .*?(\S+)=(\S+)$", re.MULTILINE)  # a sysctl
SETTINGS = Path("/proc/sys")
UNITS = Path("/etc/systemd/system")
PENDING = Path("/run/cpkit")  # cleared by a reboot, which starts every unit with its new files
# A restore starts etcd once without its initial corruption check, which does not matter after startup.
CHECK, UNCHECKED = "InitialCorruptCheck=true", "InitialCorruptCheck=false"
PATIENCE = 30.0  # seconds that a unit has to start after its first failure
LONGEST_MESSAGE = 300  # characters per journal line
MOVED = re.compile(r"^(?:read|write)_bytes: (\d+)$", re.MULTILINE)  # disk I/O
BUSY = 1 << 20  # bytes of I/O per systemd job timeout; an etcd that is only waiting for its peers does less
EXPANDED = re.compile("[\"'$%\\\\]")  # systemd replaces these in a command
API_METRICS = (
    *("env", "NO_PROXY=*", "/opt/cpkit/kubectl/current/kubectl", "--kubeconfig=/etc/kubernetes/admin.conf"),
    *("--server=https://127.0.0.1:6443", "--request-timeout=10s", "get", "--raw=/metrics"),
)
REFUSALS = re.compile(r'^apiserver_authentication_config_controller_automatic_reloads_total.*"failure".*', re.MULTILINE)
RELOAD_TIME = 20.0  # seconds; with an unreachable issuer, the API server waits 60 s and keeps its old configuration


class UnitFailed(Exception):
    """A unit did not start or become ready. The message ends with the unit's last journal entries."""


def systemctl(*words: str, check: bool = True) -> str:
    done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
    if check and done.returncode:
        raise UnitFailed(done.stderr.strip() or done.stdout.strip())
    return done.stdout


def properties(unit: str) -> dict[str, str]:
    names = "ActiveState,UnitFileState,MainPID"
    lines = systemctl("show", unit, f"--property={names}", check=False).splitlines()
    state = dict(line.partition("=")[::2] for line in lines)
    if state.get("UnitFileState") == "disabled":  # systemd may have cached this before the unit was enabled
        state["UnitFileState"] = systemctl("is-enabled", unit, check=False).strip()
    return state


def is_up(state: dict[str, str]) -> bool:
    return state.get("ActiveState") in {"active", "reloading"}


def is_alive(state: dict[str, str]) -> bool:
    """Whether a unit is running or starting, possibly with outdated files."""
    return state.get("ActiveState", "inactive") not in {"inactive", "failed"}


def pending(unit: str) -> Path:
    """Return the marker file that exists from just before a live unit's files change until it is restarted."""
    return PENDING / f"{unit.removesuffix('.service')}.service.pending"


def stale(unit: str, state: dict[str, str], text: str = "") -> str:
    """Return why a running unit needs a restart although its files are correct, or an empty string.

    `text` is the content of the unit file, which is read from disk by default. It is empty for a distribution's unit.
    """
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
            return (
                f"{unit} was started with different flags: {', '.join(sorted({word.split('=')[0] for word in differ}))}"
            )
    for name, value in SETTING.findall(text):
        actual = (SETTINGS / name.replace(".", "/")).read_text().strip()
        if actual != value:
            return f"{name} is {actual}, and {unit} sets it to {value} when it starts"
    return f"{unit} was not restarted after its files changed" if pending(unit).exists() else ""


def missing(state: dict[str, str]) -> str:
    """Return what a unit needs to run now and after a reboot: "start", "enable", or an empty string."""
    if not is_up(state):
        return "start"
    return "" if state.get("UnitFileState") in {"enabled", "static"} else "enable"


def is_settled(unit: str) -> bool:
    """Whether a unit is enabled, is running, and needs no restart."""
    state = properties(unit)
    return not missing(state) and not stale(unit, state)


def bring_up(unit: str, change: str = "", timeout_scale: int = 1) -> str:
    """Enable and start a unit, or apply `change` (restart or reload) if it is running. Return the action taken."""
    action = missing(properties(unit))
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
    """Start or restart units, and keep waiting as long as etcd makes progress.

    etcd may have gigabytes to copy or read, so its systemd job times out while the process continues. Other units may
    keep failing for `patience` seconds as long as systemd restarts them, because they may depend on the API or other
    nodes.
    """
    moved, deadline = 0, 0.0
    while True:
        try:
            systemctl(verb, *units)  # if a restart is already scheduled, this waits for it
        except UnitFailed:
            before, moved = moved, _moved_by_etcd()
            deadline = deadline or time.monotonic() + patience
            # A unit that timed out is still stopping before its next start.
            retrying = time.monotonic() < deadline and all(is_alive(properties(unit)) for unit in units)
            if not retrying and moved - before < BUSY:
                raise
            verb = "start"
        else:
            return


def _moved_by_etcd() -> int:
    """Return the number of bytes that a starting etcd has read from and written to disk."""
    state = properties("etcd.service")
    if state.get("ActiveState") != "activating":
        return 0
    try:
        return sum(map(int, MOVED.findall((Path("/proc") / state["MainPID"] / "io").read_text())))
    except OSError:
        return 0


def restart(units: list[str]) -> None:
    """Restart units, which are listed in start order. Units that support reloading are reloaded instead.

    Invariant: an API server uses only its local etcd member, so it stops before that member does. systemd owns the
    jobs, so stopped units start again even if this process dies.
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
    """Wait until a URL returns 200."""
    import ssl  # these imports take a sixth of a module's run, and most runs do not need them
    import urllib.error
    import urllib.request

    context = ssl.create_default_context(cafile=authority or None)
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    opener = urllib.request.build_opener(*handlers)  # bypass the host's proxy
    deadline = time.monotonic() + timeout
    reason = "no response yet"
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
    raise UnitFailed(f"{unit} is running, but {url} was not ready within {timeout:.0f} s: {reason}\n{journal(unit)}")


def wait_for_command(unit: str, command: list[str], timeout: float) -> None:
    """Wait until a command succeeds."""
    deadline = time.monotonic() + timeout
    while (done := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        if time.monotonic() > deadline:
            reason = f"{' '.join(command)}: {done.stderr.strip()}"
            raise UnitFailed(f"{unit} is running, but was not ready within {timeout:.0f} s: {reason}\n{journal(unit)}")
        time.sleep(0.2)


def reload_authentication(path: Path, write: Callable[[], None]) -> bool:
    """Write a running API server's authentication configuration, and return whether it was reloaded."""

    def metrics() -> str:
        return subprocess.run(API_METRICS, capture_output=True, text=True, check=False).stdout

    before = metrics()
    write()
    digest, deadline = hashlib.sha256(path.read_bytes()).hexdigest(), time.monotonic() + RELOAD_TIME
    while digest not in (now := metrics()):
        if before and now and REFUSALS.findall(now) != REFUSALS.findall(before):
            raise UnitFailed(f"kube-apiserver rejected {path}:\n{_last_refusal()}")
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
    """Return a unit's last journal messages, without duplicates or structured fields."""
    command = ["journalctl", "--no-pager", "--output=cat", "--lines=40", f"--unit={unit}"]
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    messages = [message[:LONGEST_MESSAGE] for message in map(_message, lines) if message]
    return "".join(f"  {message}\n" for message in list(dict.fromkeys(messages))[-12:])


def _message(line: str) -> str:
    """Convert an etcd warning or error from JSON to plain text. Other formats are returned unchanged."""
    try:
        entry = json.loads(line)
        level, message = entry["level"], entry["msg"]
    except (ValueError, TypeError, KeyError):
        return line.rstrip()
    if level in {"debug", "info"}:
        return ""
    return f"{level}: {message}" + (f": {entry['error']}" if entry.get("error") else "")
