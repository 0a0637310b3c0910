"""Print results, and prompt for secrets and confirmation."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import typer

from cpkit.errors import Interrupted, Refused, UsageError, visible

if TYPE_CHECKING:
    from rich.console import RenderableType

    from cpkit.output.progress import JsonView, TextView
    from cpkit.runs.run import Confirm


OutputFormat = Literal["table", "json"]


def echo(text: str = "", *, err: bool = False, nl: bool = True) -> None:
    """Print text, escaping any control characters that came from a node."""
    typer.echo(visible(text), err=err, nl=nl)  # noqa: TID251 - the only allowed use


def print_json(document: object) -> None:
    echo(json.dumps(document, indent=2, default=str))


def print_page(page: "RenderableType", *, soft_wrap: bool = False) -> None:
    """Print tables and styled text. With `soft_wrap`, long lines are left for the terminal to wrap."""
    from cpkit.output.terminal import Terminal

    Terminal().print(page, soft_wrap=soft_wrap)


def sudo_password(ask: bool) -> str:
    """Prompt for the sudo password if -K was passed."""
    alternative = "Set ansible_become_password in the inventory, encrypted with ansible-vault."
    return read_secret("sudo password", alternative) if ask else ""


def read_secret(what: str, alternative: str, *, twice: bool = False) -> str:
    """Prompt for a secret. Without a terminal, read the first line of standard input."""
    try:
        Path("/dev/tty").open().close()
    except OSError:
        if line := sys.stdin.readline().rstrip("\n"):
            return line
        raise UsageError(f"cannot prompt for the {what} without a terminal", hint=alternative) from None
    return str(typer.prompt(what, hide_input=True, confirmation_prompt=twice, err=True))


def run_view(output: OutputFormat = "table") -> "TextView | JsonView":
    """Return a view that shows a run as text or as JSON Lines."""
    from cpkit.output.progress import JsonView, TextView

    return JsonView() if output == "json" else TextView()


def confirm_with(view: "TextView | JsonView", *, yes: bool) -> "Confirm":
    """Return a function that shows a plan and refuses to continue unless the user confirms it."""
    return _confirmation(view, lambda: typer.confirm("Continue?", err=True), confirmed=yes, flag="--yes")


def confirm_on_terminal(plan: str, *, yes: bool) -> None:
    """Ask for confirmation of a small change, but only in an interactive terminal."""
    if not yes and sys.stdin.isatty() and sys.stdout.isatty():
        confirm_with(run_view(), yes=False)(plan)


def confirm_by_name(view: "TextView | JsonView", name: str, option: str) -> "Confirm":
    """Return a function that shows an irreversible plan and asks for the cluster's name."""
    if option not in {"", name}:
        raise UsageError(f"--confirm is {option!r}, but the cluster is {name!r}")
    question = f"Type the cluster's name ({name}) to continue"
    return _confirmation(
        view, lambda: typer.prompt(question, err=True) == name, confirmed=bool(option), flag=f"--confirm {name}"
    )


def _confirmation(view: "TextView | JsonView", ask: Callable[[], bool], *, confirmed: bool, flag: str) -> "Confirm":
    def confirm(plan: str) -> None:
        view.pause()
        echo(f"\n{plan}\n", err=True)
        if confirmed:
            return
        if not sys.stdin.isatty():
            raise UsageError("cannot ask for confirmation without a terminal", hint=f"Pass {flag}.")
        try:
            agreed = ask()
        except typer.Abort:
            raise Interrupted("interrupted", hint="Nothing was changed.") from None
        if not agreed:
            raise Refused("not confirmed", hint="Nothing was changed.")

    return confirm


def print_result(output: OutputFormat, text: str, **fields: Any) -> None:
    """Print a run's result, as text or as the last JSON line."""
    echo(json.dumps({"event": "result", **fields}, default=str) if output == "json" else text)
