"""The lock, journal and directory of a run."""

import fcntl
import getpass
import json
import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Protocol

from cpkit.errors import CpkitError, Interrupted, Locked
from cpkit.paths import replace_file, state_dir
from cpkit.text import format_time

POLL_INTERVAL = 0.2
ORPHAN_TIMEOUT = 60.0  # seconds to wait for the child processes of a dead run to exit


@dataclass
class Run:
    """One run of an operation on a cluster."""

    cluster: str
    operation: str
    directory: Path
    lock: int  # file descriptor; the lock is held as long as any process keeps it open
    steps: list[dict[str, Any]] = field(default_factory=list)
    reported: dict[str, Any] = field(default_factory=dict)
    started: float = field(default_factory=time.time)

    @property
    def log(self) -> Path:
        """Ansible's output."""
        return self.directory / "ansible.log"

    def write(self, event: str, **fields: Any) -> None:
        """Append a line to the journal and sync it to disk."""
        line = json.dumps({"at": round(time.time(), 3), "event": event, **fields}, default=str)
        with (self.directory / "run.jsonl").open("a") as stream:
            stream.write(line + "\n")
            stream.flush()
            os.fsync(stream.fileno())

    @contextmanager
    def step(self, name: str, *, nodes: Iterable[str] = (), kind: str = "") -> Iterator[None]:
        """Journal a step with its outcome and duration. `kind` describes the step independently of its nodes."""
        began = time.monotonic()
        self.write("started", step=name, nodes=[*nodes], kind=kind or name)
        outcome = "interrupted"
        try:
            yield
            outcome = "done"
        except CpkitError as error:
            outcome = "failed"
            self.write("error", step=name, message=str(error), hint=error.hint)
            raise
        finally:
            seconds = round(time.monotonic() - began, 2)
            self.steps.append({"step": name, "outcome": outcome, "seconds": seconds})
            self.write(outcome, step=name, seconds=seconds)

    def report(self, **fields: Any) -> Path:
        """Add fields to report.json, and write it atomically."""
        self.reported |= fields
        path = self.directory / "report.json"
        body = {
            "schema": 1,
            "cluster": self.cluster,
            "operation": self.operation,
            "started": datetime.fromtimestamp(self.started, UTC).isoformat(timespec="seconds"),
            "seconds": round(time.time() - self.started, 2),
            "steps": self.steps,
            **self.reported,
        }
        replace_file(path, json.dumps(body, indent=2, default=str) + "\n")
        return path


def user_and_host() -> str:
    return f"{getpass.getuser()}@{socket.gethostname()}"


@contextmanager
def open_run(cluster: str, operation: str) -> Iterator[Run]:
    """Take the cluster's local lock and create a run directory. Raise Locked if another run is active.

    The lock is an flock, so the kernel releases it when the run's last process exits.
    """
    home = state_dir() / "clusters" / cluster
    stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%S.%f")[:-3] + "Z"
    directory = home / "runs" / f"{stamp}-{operation}"
    try:
        directory.mkdir(parents=True, mode=0o700)
        lock = os.open(home / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise CpkitError(
            f"cannot write a journal: {error}", hint="Nothing was changed. Fix the permissions."
        ) from error
    try:
        _take_lock(lock, cluster, operation)
        run = Run(cluster, operation, directory, lock)
        run.write("begun", operation=operation, owner=user_and_host(), pid=os.getpid())
        with _journal_end(run):
            yield run
    finally:
        os.close(lock)


@contextmanager
def _journal_end(run: Run) -> Iterator[None]:
    """Journal a run's outcome as the last line. A run without that line was killed."""
    end = {"outcome": "done"}
    try:
        yield
    except BaseException as error:
        interrupted = isinstance(error, KeyboardInterrupt | Interrupted)
        known = interrupted or isinstance(error, CpkitError)
        end = {
            "outcome": "interrupted" if interrupted else "failed",
            "message": str(error) if known else f"{type(error).__name__}: {error}",
            "hint": getattr(error, "hint", ""),
        }
        raise
    finally:
        with suppress(OSError):  # a full disk must not hide the error
            run.write("ended", **end)


def _take_lock(lock: int, cluster: str, operation: str) -> None:
    deadline = time.monotonic() + ORPHAN_TIMEOUT
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            holder = _read_holder(lock)
            if _is_alive(holder) or time.monotonic() > deadline:
                since = format_time(holder.get("since", 0))
                raise Locked(
                    f"cluster {cluster} is locked: {holder.get('owner', 'someone')} has been running "
                    f"{holder.get('operation', 'a command')} (process {holder.get('pid', 'unknown')}) since {since}",
                    hint="Wait until that run has finished. If it dies, this lock is released automatically.",
                ) from None
            time.sleep(POLL_INTERVAL)  # that run is dead, but its child processes are still running
    body = {"operation": operation, "owner": user_and_host(), "pid": os.getpid(), "since": int(time.time())}
    os.ftruncate(lock, 0)
    os.pwrite(lock, json.dumps(body).encode(), 0)


def _read_holder(lock: int) -> dict[str, Any]:
    try:
        return dict(json.loads(os.pread(lock, 4096, 0)))
    except (ValueError, TypeError):
        return {}


def _is_alive(holder: Mapping[str, Any]) -> bool:
    try:
        os.kill(int(holder["pid"]), 0)
    except ProcessLookupError:
        return False
    except (KeyError, PermissionError):
        return True
    return True


def is_running(cluster: str, pid: int) -> bool:
    """Return whether a run's process is alive and holds the cluster's local lock."""
    try:
        lock = os.open(state_dir() / "clusters" / cluster / "lock", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        holder = _read_holder(lock)
        if holder.get("pid") != pid or not _is_alive(holder):
            return False
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(lock)
    return False


class Listener(Protocol):
    """Displays a run's progress."""

    def begin(self, step: str) -> None:
        """Show that a step has started."""

    def end(self, step: str, outcome: str, seconds: float) -> None:
        """Show that a step has finished, failed, or been interrupted."""

    def status(self, text: str) -> None:
        """Show what is happening now; the next call replaces it."""

    def say(self, text: str) -> None:
        """Print a permanent line."""

    def event(self, event: Mapping[str, Any]) -> None:
        """Show a playbook event."""


Confirm = Callable[[str], None]  # shows a plan, and raises Refused unless the user confirms it


class Step(Protocol):
    """Journals and shows a step while its block runs."""

    def __call__(self, name: str, /, *, nodes: Iterable[str] = (), kind: str = "") -> AbstractContextManager[None]: ...


def step_reporter(run: Run, listener: Listener) -> Step:
    """Return a context manager that journals and shows a step."""

    @contextmanager
    def step(name: str, *, nodes: Iterable[str] = (), kind: str = "") -> Iterator[None]:
        listener.begin(name)
        try:
            with run.step(name, nodes=nodes, kind=kind):
                yield
        finally:
            last = run.steps[-1]
            listener.end(name, last["outcome"], last["seconds"])

    return step


RESUME = """Run the same command again to resume. Until then, you may still hold the cluster lock.
  To let someone else continue: cpkit unlock."""


@contextmanager
def explain_interrupt(run: Run, hint: str = RESUME) -> Iterator[None]:
    """Turn Ctrl-C into an error that names the interrupted step and explains how to resume."""
    try:
        yield
    except KeyboardInterrupt:
        if not run.log.exists():  # Ansible makes every change
            raise Interrupted("interrupted", hint="Nothing was changed.") from None
        last = run.steps[-1] if run.steps else {}
        during = f" during: {last['step']}" if last.get("outcome") == "interrupted" else ""
        raise Interrupted(f"interrupted{during}", hint=f"{hint}\n  Log: {run.log}") from None


class Meter:
    """Shows a stream's progress and speed."""

    def __init__(self, listener: Listener, total: int) -> None:
        self._listener, self._total = listener, total
        self._began = self._shown = time.monotonic()

    def advance(self, done: int) -> None:
        now = time.monotonic()
        if now - self._shown >= POLL_INTERVAL:
            self._shown = now
            rate = done / (now - self._began)
            self._listener.status(f"{done / 1e6:.0f} of {self._total / 1e6:.0f} MB, {rate / 1e6:.0f} MB/s")
