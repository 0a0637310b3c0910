"""Options, prompts, and printing that all commands share."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar

import typer
from typer.core import TyperCommand

from cpkit.cli import complete
from cpkit.errors import Interrupted, Refused, UsageError, visible

if TYPE_CHECKING:
    from cpkit.inventory.cluster import Cluster
    from cpkit.layout.model import Operation
    from cpkit.output.progress import JsonView, TextView
    from cpkit.runs.run import Confirm


Function = TypeVar("Function", bound=Callable[..., Any])
OutputFormat = Literal["table", "json"]
InventoryOption = Annotated[
    str,
    typer.Option(
        "--inventory",
        "-i",
        help="Inventory directory, lab name, or name of a directory under ./inventories.",
        envvar="CPKIT_INVENTORY",
        metavar="NAME|PATH",
        show_default=True,
        autocompletion=complete.inventories,
    ),
]
OutputOption = Annotated[
    OutputFormat,
    typer.Option("--output", "-o", help="Output format. For commands that change nodes, json prints JSON Lines."),
]
AskBecomePassOption = Annotated[bool, typer.Option("--ask-become-pass", "-K", help="Prompt for the sudo password.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
ConfirmOption = Annotated[
    str, typer.Option("--confirm", metavar="CLUSTER", help="Confirm without a prompt by giving the cluster name.")
]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show the plan without changing anything.")]
IgnoreOption = Annotated[
    list[str] | None, typer.Option("--ignore", metavar="CHECK[,CHECK]", help="Preflight checks to skip.")
]
AllowDegradedOption = Annotated[
    bool,
    typer.Option("--allow-degraded", help="Proceed even if other nodes are unhealthy. Quorum is always protected."),
]
DrainTimeoutOption = Annotated[
    int | None,
    typer.Option(
        "--drain-timeout",
        metavar="SECONDS",
        min=1,
        max=7 * 86400,
        envvar="CPKIT_DRAIN_TIMEOUT",
        help="How long to wait for Pods to be evicted before uncordoning the node and stopping. In an upgrade, also "
        "how long their replacements may take to be ready (default: 120).",
        show_default="600 per node, plus the Pods' longest grace period",
    ),
]


class Command(TyperCommand):
    """A command that accepts only one inventory."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Reject a repeated -i. ansible-playbook merges inventories, but here only the last one would be used."""
        _, _, options = self.make_parser(ctx).parse_args(args=[*args])
        if [option.name for option in options].count("inventory") > 1:
            raise UsageError(
                "-i is given more than once, but cpkit takes only one inventory",
                hint="To share variables between clusters, symlink a file into each inventory's group_vars/all/.",
            )
        return super().parse_args(ctx, args)

    def get_short_help_str(self, limit: int = 45) -> str:  # noqa: ARG002
        """Return the first sentence of the help, without truncating it."""
        return super().get_short_help_str(sys.maxsize)


class App(typer.Typer):
    def command(self, name: str | None = None, **settings: Any) -> Callable[[Function], Function]:
        return super().command(name, cls=Command, **settings)


def new_app(text: str | None = None) -> typer.Typer:
    """Create a command, or a command group if there is a help text."""
    return App(
        help=text,
        no_args_is_help=text is not None,
        add_completion=False,
        rich_markup_mode=None,  # Rich tables would truncate option names
        context_settings={"help_option_names": ["-h", "--help"]},
    )


def examples(*lines: str, note: str = "") -> str:
    """Format the examples below a command's help."""
    return "\n".join([f"{note}\n\n\b\nExamples:", *(f"  {line}" for line in lines)]).lstrip("\n")


def split_names(values: list[str] | None) -> frozenset[str]:
    """Read an option that may be repeated and takes comma-separated names."""
    return frozenset(name.strip() for words in values or () for name in words.split(",") if name.strip())


def echo(text: str = "", *, err: bool = False, nl: bool = True, **style: Any) -> None:
    """Print text, escaping any control characters that came from a node."""
    typer.secho(visible(text), err=err, nl=nl, **style)  # noqa: TID251 - the only allowed use


def print_json(document: object) -> None:
    echo(json.dumps(document, indent=2, default=str))


def warn_ignored_hosts(cluster: "Cluster") -> None:
    """Warn about hosts outside the cluster's groups. Otherwise a mistyped group would silently drop a host."""
    if cluster.left_out:
        names = ", ".join(cluster.left_out)
        echo(
            f"Ignoring hosts that are not in the control_plane, load_balancer, or worker group: {names}\n"
            "  If this is intended, put them in a group whose name starts with x_.",
            err=True,
        )


def load_cluster(inventory: str, ask: bool, operation: "Operation | None" = None) -> "Cluster":
    """Load an inventory, refuse an operation that its layout does not support, and prompt for the sudo password."""
    from cpkit.inventory.load import load_inventory

    cluster = load_inventory(inventory)
    layout = cluster.layout
    if operation and not layout.supports(operation):
        raise Refused(
            f"{layout.name} runs the control plane of {cluster.name}, and {layout.why_unsupported}",
            hint=f"Instead: {layout.unsupported[operation]}",
        )
    warn_ignored_hosts(cluster)
    return cluster.with_sudo_password(sudo_password(ask))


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


KubeconfigOption = Annotated[
    Path | None, typer.Option(help="Path to write the kubeconfig to.", show_default="~/.kube/CLUSTER.conf")
]
MergeOption = Annotated[bool, typer.Option("--merge", help="Merge into the kubeconfig, keeping its other clusters.")]
