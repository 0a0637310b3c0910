"""Run cpkit commands as subprocesses, so that the operator does exactly what an administrator would."""

import asyncio
import json
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from cpkit.errors import CpkitError, Exit
from cpkit.processes import with_death_signal

if TYPE_CHECKING:
    from cpkit.operator.api import InventorySecret

STOP_TIMEOUT = 10.0  # seconds that a command gets to exit when the operator shuts down
LONGEST_LINE = 1 << 24


class CommandFailed(CpkitError):
    """A command failed. The message and hint are parsed from the end of its stderr."""

    def __init__(self, code: int, stderr: str) -> None:
        _, marked, error = f"\n{stderr}".rpartition("\nError: ")
        lines = [line.strip() for line in (error if marked else stderr).splitlines() if line.strip()]
        message, *hint = lines if marked else lines[-1:] or ["the command gave no reason"]
        super().__init__(message, hint=" ".join(hint))
        self.code = Exit(code) if code in set(Exit) else Exit.FAILED


OnStep = Callable[[str], Awaitable[None]]


async def _ignore(_step: str) -> None:
    pass


@dataclass
class Commands:
    """Runs one command at a time on one inventory."""

    inventory: "InventorySecret"
    busy: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self, *args: str, name: str = "", on_step: OnStep = _ignore) -> Mapping[str, Any]:
        """Run a command, report each step as it starts, and return the result; raise CommandFailed if it fails.

        `name` is passed after `--`, so it is never parsed as an option.
        """
        async with self.busy:
            inventory = await asyncio.to_thread(self.inventory.read)
            argv = [sys.executable, "-m", "cpkit", *args, "--inventory", str(inventory), "--output", "json"]
            argv += ["--", name] if name else []
            process = await asyncio.create_subprocess_exec(
                *with_death_signal(argv, signal.SIGTERM), stdin=None, stdout=PIPE, stderr=PIPE, limit=LONGEST_LINE
            )
            try:
                return await _follow(process, on_step)
            finally:
                await _stop(process)
                await asyncio.to_thread(self.inventory.save)


async def _follow(process: Process, on_step: OnStep) -> Mapping[str, Any]:
    assert process.stdout is not None  # noqa: S101 - both are pipes
    assert process.stderr is not None  # noqa: S101
    errors = asyncio.create_task(process.stderr.read())
    text = ""
    output: dict[str, Any] = {}
    async for line in process.stdout:  # JSON lines, or one indented document
        text = line.decode() if line.startswith(b"{") else text + line.decode()
        if line[:1] in b"{}" and (document := _parse(text)) is not None:
            output = document
            if output.get("event") == "step" and output["state"] == "started":
                await on_step(output["step"])
    stderr = (await errors).decode(errors="replace")
    if code := await process.wait():
        raise CommandFailed(code, stderr)
    return output


def _parse(text: str) -> dict[str, Any] | None:
    try:
        return dict(json.loads(text))
    except ValueError:
        return None


async def _stop(process: Process) -> None:
    """Stop a command that is still running. The next leader resumes it."""
    if process.returncode is not None:
        return
    process.terminate()
    try:
        await asyncio.wait_for(process.wait(), STOP_TIMEOUT)
    except TimeoutError:
        process.kill()
        await process.wait()
