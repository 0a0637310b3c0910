"""Report the progress of a playbook to cpkit, and track which hosts have current facts."""

from __future__ import annotations

DOCUMENTATION = r"""
name: cpkit_events
type: aggregate
short_description: Write playbook events as JSON lines for cpkit
description: Writes a line when a task starts, and when it ends on each host. Results of C(no_log) tasks are omitted.
requirements: ["Events are written only if CPKIT_EVENTS is an open file descriptor"]
"""

import gc
import json
import os
import signal
import time
from contextlib import suppress
from typing import Any

from ansible.plugins.callback import CallbackBase
from ansible.plugins.loader import filter_loader, lookup_loader, test_loader

# Ansible forks a worker for each task on each host. The modules that lookups and actions need are imported once
# here, because importing them takes ten times as long as the rest of a worker's job.
import cpkit.pki.csr
import cpkit.runs.cluster_lock  # noqa: F401
from cpkit.host_state import CURRENT
from cpkit.processes import die_with_parent

# Each worker has its own session, so one that starts while Ansible is being terminated would otherwise keep running.
_forking: list[int] = []
os.register_at_fork(
    before=lambda: _forking.append(os.getpid()),
    after_in_parent=_forking.pop,
    after_in_child=lambda: die_with_parent(_forking.pop(), signal.SIGTERM),
)
# A worker's garbage collector would otherwise visit, and thereby copy, every object that it shares with its parent.
os.register_at_fork(after_in_child=gc.freeze)


class CallbackModule(CallbackBase):
    """Writes play, task, host, and stats events. Host states: ok, changed, failed, unreachable, skipped, ignored."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "cpkit_events"
    CALLBACK_NEEDS_ENABLED = True

    def __init__(self) -> None:
        super().__init__()
        # Like the imports above, these would otherwise be loaded again in every worker.
        _ = [*filter_loader.all(), *test_loader.all(), *map(lookup_loader.get, ("cpkit", "file", "template"))]
        gc.freeze()  # what is loaded by now stays in use, so the garbage collector can ignore it
        descriptor = os.environ.pop("CPKIT_EVENTS", "")
        self._stream = os.fdopen(int(descriptor), "w", buffering=1, encoding="utf-8") if descriptor.isdigit() else None

    def _write(self, event: str, **fields: Any) -> None:
        line = json.dumps({"event": event, "at": round(time.time(), 3), **fields}, default=str)
        if self._stream:
            with suppress(OSError):  # the play continues if the reader has exited
                self._stream.write(f"{line}\n")

    def v2_playbook_on_play_start(self, play: Any) -> None:
        self._write("play", name=play.get_name().strip())

    def v2_playbook_on_task_start(self, task: Any, is_conditional: bool) -> None:  # noqa: ARG002
        role = task._role.get_name() if task._role else ""  # noqa: SLF001 - Ansible has no public attribute
        self._write("task", name=task.name or task.action, role=role)

    def v2_playbook_on_handler_task_start(self, task: Any) -> None:
        self.v2_playbook_on_task_start(task, is_conditional=False)

    def v2_runner_on_ok(self, result: Any) -> None:
        self._host(result, "changed" if result.result.get("changed") else "ok")

    def v2_runner_on_failed(self, result: Any, ignore_errors: bool = False) -> None:
        self._host(result, "ignored" if ignore_errors else "failed")

    def v2_runner_on_unreachable(self, result: Any) -> None:
        self._host(result, "unreachable")

    def v2_runner_on_skipped(self, result: Any) -> None:
        self._host(result, "skipped")

    def v2_playbook_on_stats(self, stats: Any) -> None:
        self._write("stats", hosts={host: stats.summarize(host) for host in sorted(stats.processed)})

    def _host(self, result: Any, state: str) -> None:
        task, values, host = result.task, result.result, result.host.get_name()
        if state == "ok" and "host_facts" in (task.register or ()):
            CURRENT.add(host)
        elif state not in {"ok", "skipped"} and not (state == "changed" and task.check_mode):
            CURRENT.discard(host)
        fields: dict[str, Any] = {}
        if state in {"failed", "unreachable"}:
            fields["message"] = self._message(values, secret=bool(task.no_log))
            if refusal := task.vars.get("lock__refusal"):  # so that cpkit does not depend on task names
                fields["refusal"] = refusal
        if not task.no_log:
            # A no_log task is followed by a debug task, whose message lists the changed files.
            details = values["msg"] if isinstance(values.get("msg"), dict) else values
            fields |= {key: details[key] for key in ("paths", "units", "warnings") if details.get(key)}
            if diff := values.get("diff"):
                fields["diff"] = diff if isinstance(diff, list) else [diff]
        self._write("host", host=host, task=task.name, state=state, **fields)

    @staticmethod
    def _message(values: dict[str, Any], *, secret: bool) -> str:
        if secret:
            return str(values.get("msg") or "failed; details are hidden because the task handles keys")
        # The message of a failed command is only "non-zero return code".
        return str((values.get("rc") and values.get("stderr")) or values.get("msg") or "failed without a message")
