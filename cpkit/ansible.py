"""The only caller of ansible-playbook."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from cpkit.errors import CpkitError, Exit, Locked, Refused
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.secrets import may_be_template
from cpkit.paths import ansible_root
from cpkit.processes import die_with_parent

Event = Mapping[str, Any]  # written by playbooks/plugins/callback/cpkit_events.py
REFUSALS = {"locked": Locked, "refused": Refused}  # values of the task variable `lock__refusal`


@dataclass(frozen=True)
class Outcome:
    code: int
    hosts: Mapping[str, Mapping[str, int]]  # Ansible's counts for each host
    failures: tuple[Event, ...]

    @property
    def changed(self) -> int:
        return sum(counts.get("changed", 0) for counts in self.hosts.values())


def failure(outcome: Outcome) -> CpkitError:
    """Convert the first failure, on the alphabetically first host, to an error. After a rescue, use its message."""
    failed = [event for event in outcome.failures if event["task"] == outcome.failures[0]["task"]]
    host = min(str(event["host"]) for event in failed)
    first = [event for event in outcome.failures if event["host"] == host][-1]
    others = sorted({str(event["host"]) for event in outcome.failures} - {str(first["host"])})
    also = f" (also on {', '.join(others)})" if others else ""
    message = str(first.get("message", "failed"))
    if kind := REFUSALS.get(first.get("refusal", "")):
        return kind(message, node=str(first["host"]))
    error = CpkitError(f"{first['task']}: {message}{also}", node=str(first["host"]))
    error.code = Exit.UNKNOWN if first["state"] == "unreachable" else Exit.FAILED
    return error


@dataclass(frozen=True)
class Play:
    """One run of ansible-playbook."""

    playbook: str
    inventory: Path
    check: bool = False
    diff: bool = False
    limit: str = ""
    tags: str = ""  # the plays to run, by default all
    variables: Mapping[str, Any] = field(default_factory=dict)
    become_password: str = field(default="", repr=False)
    vault_ids: tuple[str, ...] = ()

    def without(self, names: Collection[str]) -> "Play":
        """Return the same play without these hosts."""
        left_out = [f"!{name}" for name in sorted(names)]
        return replace(self, limit=":".join([self.limit or "all", *left_out])) if names else self


def play_on(cluster: Cluster, playbook: str, *, limit: str = "", tags: str = "", **variables: object) -> Play:
    """Return a play that runs a playbook on a cluster with these extra variables."""
    password = cluster.sudo_password
    return Play(
        playbook,
        cluster.inventory,
        limit=limit,
        tags=tags,
        variables=variables,
        become_password=password,
        vault_ids=cluster.vault_ids,
    )


def argv(play: Play) -> list[str]:
    """Return the arguments for ansible-playbook, which never contain a secret."""
    words = ["--inventory", str(play.inventory), str(ansible_root() / "playbooks" / play.playbook)]
    words += [word for vault_id in play.vault_ids for word in ("--vault-id", vault_id)]
    words += ["--check"] if play.check else []
    words += ["--diff"] if play.diff else []
    words += ["--limit", play.limit] if play.limit else []
    words += ["--tags", play.tags] if play.tags else []
    for name, value in play.variables.items():
        words += ["--extra-vars", json.dumps({name: _without_templates(value)})]
    return words


def _without_templates(value: Any) -> Any:
    """Mark text as unsafe, because some of it comes from nodes, and a template can run commands on this machine."""
    if isinstance(value, str):
        return {"__ansible_unsafe": value} if may_be_template(value) else value
    if isinstance(value, Mapping):
        return {name: _without_templates(item) for name, item in value.items()}
    return [_without_templates(item) for item in value] if isinstance(value, Collection) else value


def equivalent(play: Play) -> str:
    """Return the ansible-playbook command line that does the same without cpkit."""
    ask = ["--ask-become-pass"] if play.become_password else []
    line = shlex.join(["ansible-playbook", *argv(play), *ask])
    return f"ANSIBLE_CONFIG={shlex.quote(str(configuration()))} {line}"


def program() -> str:
    """Return the path of the ansible-playbook that was installed with cpkit."""
    beside = Path(sys.executable).with_name("ansible-playbook")
    path = str(beside) if beside.is_file() else shutil.which("ansible-playbook")
    if not path:
        raise CpkitError(
            "ansible-playbook is missing from cpkit's Python environment",
            hint="It is a dependency of cpkit. Reinstall cpkit, for example with: pipx reinstall cpkit",
        )
    return path


def configuration() -> Path:
    return ansible_root() / "playbooks" / "ansible.cfg"


# Ansible validates role arguments on each host in tasks with this tag. cpkit has already validated the inventory.
SKIP_VALIDATION = ("--skip-tags", "always")


def run(play: Play, *, log: Path, on_event: Callable[[Event], None], keep_open: tuple[int, ...] = ()) -> Outcome:
    """Run a play, report each event as it happens, and write Ansible's output to the log.

    Failed hosts are reported in the outcome. CpkitError is raised only if Ansible could not run at all. Ansible and its
    workers inherit the descriptors in `keep_open`. Any exception, including one from `on_event`, terminates Ansible.
    """
    hosts, failures = {}, []
    events, write = os.pipe()
    with os.fdopen(events, encoding="utf-8") as stream, _started(play, log, write, keep_open) as process:
        for event in map(json.loads, stream):
            if event["event"] == "stats":
                hosts = event["hosts"]
            elif event.get("state") in {"failed", "unreachable"}:
                failures.append(event)
            on_event(event)
        code = process.wait()
    on_event({"event": "exit", "code": code})
    if code and not failures:
        raise CpkitError(_reason(log, code), hint=f"The full output is in {log}")
    return Outcome(code, hosts, tuple(failures) if code else ())  # rescued failures do not count


@contextmanager
def _started(play: Play, log: Path, events: int, keep_open: tuple[int, ...]) -> Iterator[subprocess.Popen[bytes]]:
    ask = ["--become-password-file", "-"] if play.become_password else []
    # The user's own Ansible settings could leave keys in files on the nodes, or accept unknown host keys.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ANSIBLE_")}
    environment |= {
        "ANSIBLE_CONFIG": str(configuration()),
        # Otherwise an unreadable hosts file counts as empty, and every play succeeds.
        "ANSIBLE_INVENTORY_UNPARSED_FAILED": "true",
        "CPKIT_EVENTS": str(events),
        "LC_ALL": "C.UTF-8",  # Ansible refuses to run with C, or with a locale that is not installed
        "NO_COLOR": "1",
    }
    variables = log.with_suffix(".variables.json")  # a command-line argument is limited to 128 KiB
    variables.write_text(json.dumps(_without_templates(play.variables)))
    words = [*argv(replace(play, variables={})), "--extra-vars", f"@{variables}"]
    try:
        with log.open("ab") as output, _password(play.become_password) as stdin:
            process = subprocess.Popen(
                [program(), *words, *ask, *SKIP_VALIDATION],
                env=environment,
                stdin=stdin,
                stdout=output,
                stderr=subprocess.STDOUT,
                pass_fds=(events, *keep_open),
                start_new_session=True,
                preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGTERM),  # noqa: PLW1509 - only system calls
            )
    finally:
        os.close(events)
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)
        process.wait()


@contextmanager
def _password(secret: str) -> Iterator[int]:
    """Provide a pipe with the become password, which keeps it out of arguments, the environment, and files."""
    if not secret:
        yield subprocess.DEVNULL
        return
    reading, writing = os.pipe()
    os.write(writing, secret.encode() + b"\n")
    os.close(writing)
    try:
        yield reading
    finally:
        os.close(reading)


def _reason(log: Path, code: int) -> str:
    lines = [line for line in log.read_text(errors="replace").splitlines() if line.strip()]
    message = next((line for line in reversed(lines) if "ERROR" in line), lines[-1] if lines else "no output")
    return f"ansible-playbook failed with exit code {code}: {message.removeprefix('[ERROR]: ')}"
