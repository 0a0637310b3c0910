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

Event = Mapping[str, Any]  # what playbooks/plugins/callback/cpkit_events.py writes
REFUSALS = {"locked": Locked, "refused": Refused}  # the variable `lock__refusal` of tasks in role lock


@dataclass(frozen=True)
class Outcome:
    code: int
    hosts: Mapping[str, Mapping[str, int]]  # Ansible's counts for each host
    failures: tuple[Event, ...]

    @property
    def changed(self) -> int:
        return sum(counts.get("changed", 0) for counts in self.hosts.values())


def failure(outcome: Outcome) -> CpkitError:
    """The first failure, on the first host by name; after a rescue, the failure that the rescue reports."""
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
    tags: str = ""  # of the plays to run; all if empty
    variables: Mapping[str, Any] = field(default_factory=dict)
    become_password: str = field(default="", repr=False)
    vault_ids: tuple[str, ...] = ()

    def without(self, names: Collection[str]) -> "Play":
        """The same play, but not on these hosts."""
        left_out = [f"!{name}" for name in sorted(names)]
        return replace(self, limit=":".join([self.limit or "all", *left_out])) if names else self


def play_on(cluster: Cluster, playbook: str, *, limit: str = "", tags: str = "", **variables: object) -> Play:
    """A playbook on a cluster, with these variables."""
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
    """The arguments of ansible-playbook, after its name; never a secret."""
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
    """Have Ansible take text as it is: some of it comes from nodes, and a template runs commands here."""
    if isinstance(value, str):
        return {"__ansible_unsafe": value} if may_be_template(value) else value
    if isinstance(value, Mapping):
        return {name: _without_templates(each) for name, each in value.items()}
    return [_without_templates(each) for each in value] if isinstance(value, Collection) else value


def equivalent(play: Play) -> str:
    """The command line that does the same without cpkit."""
    ask = ["--ask-become-pass"] if play.become_password else []
    line = shlex.join(["ansible-playbook", *argv(play), *ask])
    return f"ANSIBLE_CONFIG={shlex.quote(str(configuration()))} {line}"


def program() -> str:
    """The path of ansible-playbook, which is installed with cpkit."""
    beside = Path(sys.executable).with_name("ansible-playbook")
    found = str(beside) if beside.is_file() else shutil.which("ansible-playbook")
    if not found:
        raise CpkitError(
            "ansible-playbook is not installed beside cpkit",
            hint="It comes with cpkit; reinstall cpkit, for example: pipx reinstall cpkit",
        )
    return found


def configuration() -> Path:
    return ansible_root() / "playbooks" / "ansible.cfg"


# Ansible validates the arguments of each role on each host in tasks with this tag; cpkit has validated the inventory.
SKIP_VALIDATION = ("--skip-tags", "always")


def run(play: Play, *, log: Path, on_event: Callable[[Event], None], keep_open: tuple[int, ...] = ()) -> Outcome:
    """Run a play, and report each event as it comes; the whole output goes to the log.

    A CpkitError is raised only when Ansible could not run at all; failed hosts are in the outcome. Descriptors in
    `keep_open` stay open in Ansible and its workers for as long as any of them lives. When something is raised here,
    Ansible is stopped.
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
        raise CpkitError(_reason(log, code), hint=f"The whole output is in {log}")
    return Outcome(code, hosts, tuple(failures) if code else ())  # what was rescued has not failed


@contextmanager
def _started(play: Play, log: Path, events: int, keep_open: tuple[int, ...]) -> Iterator[subprocess.Popen[bytes]]:
    ask = ["--become-password-file", "-"] if play.become_password else []
    # The user's own settings of Ansible could keep payloads with keys in files, or accept any host.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ANSIBLE_")}
    environment |= {
        "ANSIBLE_CONFIG": str(configuration()),
        # Otherwise a hosts file that cannot be read has no hosts, and every play succeeds.
        "ANSIBLE_INVENTORY_UNPARSED_FAILED": "true",
        "CPKIT_EVENTS": str(events),
        "LC_ALL": "C.UTF-8",  # Ansible refuses to run with C, or with a locale that is not installed
        "NO_COLOR": "1",
    }
    variables = log.with_suffix(".variables.json")  # an argument may have no more than 128 KiB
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
    """A standard input with the become password, which is then in no argument, environment or file."""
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
