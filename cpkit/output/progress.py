"""Show a run's progress."""

import json
import sys
import time
from collections import defaultdict
from collections.abc import Mapping
from difflib import unified_diff
from typing import TYPE_CHECKING, Any, Self

from rich.syntax import Syntax
from rich.text import Text

from cpkit.output.terminal import Terminal

if TYPE_CHECKING:
    from rich.status import Status

MARKS = {"done": ("✓", "green"), "failed": ("✗", "bold red"), "interrupted": ("■", "yellow")}


class TextView:
    """Prints one line per step and, in a terminal, a live status line."""

    def __init__(self) -> None:
        self._console = Terminal(stderr=True)
        self._live: Status | None = None
        self._step = ""
        self._task: tuple[str, float] | None = None  # the running Ansible task, and when it started
        self._hosts: dict[str, list[str]] = defaultdict(list)  # task result -> hosts

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.pause()

    def begin(self, step: str) -> None:
        self._step = step
        if self._console.is_terminal:
            self.status("")
        else:
            self._console.print(f"{step} …")

    def end(self, step: str, outcome: str, seconds: float) -> None:
        self._finish_task()
        self.pause()
        self._step = ""
        mark, style = MARKS[outcome]
        self._console.print(Text.assemble((f"{mark} ", style), step, (f"  {seconds:.1f} s", "dim")))

    def status(self, text: str) -> None:
        if not self._console.is_terminal:
            return
        line = Text.assemble(self._step, (f"  {text}", "dim"))
        if self._live:
            self._live.update(line)
        else:
            self._live = self._console.status(line)
            self._live.start()

    def say(self, text: str) -> None:
        self._console.print(Text(f"  {text}"), soft_wrap=True)

    def pause(self) -> None:
        """Release the terminal, for a prompt or at the end."""
        if self._live:
            self._live.stop()
            self._live = None

    def event(self, event: Mapping[str, Any]) -> None:
        if event["event"] == "task":
            self._finish_task()
            self._task = f"{event['role']}: {event['name']}", time.monotonic()
            self.status(self._task[0])
        elif event["event"] == "host" and self._task:
            self._hosts[str(event["state"])].append(str(event["host"]))
            for warning in event.get("warnings", ()):
                self.say(f"warn    {event['host']}: {warning}")
            for diff in event.get("diff", ()):
                self._show_diff(str(event["host"]), diff)

    def _finish_task(self) -> None:
        """Print a line for the current task if it changed something or failed."""
        states = [state for state in ("changed", "failed", "unreachable") if self._hosts[state]]
        if self._task and states:
            name, began = self._task
            what = "; ".join(f"{state} on {', '.join(sorted(self._hosts[state]))}" for state in states)
            style = "cyan" if states == ["changed"] else "red"
            took = f"  {time.monotonic() - began:.1f} s"
            self._console.print(Text.assemble(f"    {name}  ", (what, style), (took, "dim")), soft_wrap=True)
        self._task = None
        self._hosts.clear()

    def _show_diff(self, host: str, diff: Mapping[str, Any]) -> None:
        before, after = str(diff.get("before", "")).splitlines(), str(diff.get("after", "")).splitlines()
        names = str(diff.get("before_header", "")), str(diff.get("after_header", ""))
        if text := "\n".join(unified_diff(before, after, *names, lineterm="", n=2)):
            self._console.print(f"    {host}:")
            self._console.print(Syntax(text, "diff", background_color="default"))


class JsonView:
    """Writes each event as a JSON line to standard output."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def begin(self, step: str) -> None:
        self.event({"event": "step", "step": step, "state": "started"})

    def end(self, step: str, outcome: str, seconds: float) -> None:
        self.event({"event": "step", "step": step, "state": outcome, "seconds": seconds})

    def status(self, text: str) -> None:
        pass

    def say(self, text: str) -> None:
        self.event({"event": "message", "text": text})

    def pause(self) -> None:
        pass

    def event(self, event: Mapping[str, Any]) -> None:
        sys.stdout.write(json.dumps({"at": round(time.time(), 3), **event}, default=str) + "\n")
        sys.stdout.flush()
