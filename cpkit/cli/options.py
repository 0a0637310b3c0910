"""Options, confirmation and results that all commands share."""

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
    """A command that takes one inventory, of which only the last would count."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Refuse a second inventory, as ansible-playbook takes several."""
        _, _, given = self.make_parser(ctx).parse_args(args=[*args])
        if [option.name for option in given].count("inventory") > 1:
            raise UsageError(
                "cpkit takes one inventory, and -i is given several times",
                hint="Put variables that clusters share into files of each group_vars/all/, for example as links.",
            )
        return super().parse_args(ctx, args)

    def get_short_help_str(self, limit: int = 45) -> str:  # noqa: ARG002
        """Its first sentence, whole."""
        return super().get_short_help_str(sys.maxsize)


class App(typer.Typer):
    def command(self, name: str | None = None, **settings: Any) -> Callable[[Function], Function]:
        return super().command(name, cls=Command, **settings)


def new_app(text: str | None = None) -> typer.Typer:
    """Create a command, or with a text a group of commands."""
    return App(
        help=text,
        no_args_is_help=text is not None,
        add_completion=False,
        rich_markup_mode=None,  # a table would cut the names of options short
        context_settings={"help_option_names": ["-h", "--help"]},
    )


def examples(*lines: str, note: str = "") -> str:
    """Format the examples below a command's help."""
    return "\n".join([f"{note}\n\n\b\nExamples:", *(f"  {line}" for line in lines)]).lstrip("\n")


def split_names(given: list[str] | None) -> frozenset[str]:
    """Read an option that may be repeated and takes comma-separated names."""
    return frozenset(name.strip() for words in given or () for name in words.split(",") if name.strip())


def echo(text: str = "", *, err: bool = False, nl: bool = True, **style: Any) -> None:
    """Print a text; what a node has put into it stays text."""
    typer.secho(visible(text), err=err, nl=nl, **style)  # noqa: TID251 - this is the one place


def name_left_out(cluster: "Cluster") -> None:
    """Say which hosts of an inventory are not the cluster's; a mistyped group would cost it a machine in silence."""
    if cluster.left_out:
        names = ", ".join(cluster.left_out)
        echo(
            f"Not in the cluster, as they are in none of the groups control_plane, load_balancer and worker: {names}\n"
            "  If that is right, put them in a group whose name begins with x_.",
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
    name_left_out(cluster)
    return cluster.with_sudo_password(sudo_password(ask))


def sudo_password(ask: bool) -> str:
    """Prompt for the sudo password if asked to."""
    other_way = "Set ansible_become_password in the inventory, encrypted with ansible-vault."
    return read_secret("sudo password", other_way) if ask else ""


def read_secret(what: str, other_way: str, *, twice: bool = False) -> str:
    """Ask for a secret on the terminal; without one, it is the first line of standard input."""
    try:
        Path("/dev/tty").open().close()
    except OSError:
        if line := sys.stdin.readline().rstrip("\n"):
            return line
        raise UsageError(f"no terminal to ask for the {what} on", hint=other_way) from None
    return str(typer.prompt(what, hide_input=True, confirmation_prompt=twice, err=True))


def run_view(output: OutputFormat = "table") -> "TextView | JsonView":
    """Show a run as text, or as JSON lines."""
    from cpkit.output.progress import JsonView, TextView

    return JsonView() if output == "json" else TextView()


def confirm_with(view: "TextView | JsonView", *, yes: bool) -> "Confirm":
    """Show a plan, and refuse to continue unless the user agrees."""
    return _confirmation(view, lambda: typer.confirm("Continue?", err=True), given=yes, flag="--yes")


def confirm_on_terminal(plan: str, *, yes: bool) -> None:
    """Ask before a small change, but never where a script calls it."""
    if not yes and sys.stdin.isatty() and sys.stdout.isatty():
        confirm_with(run_view(), yes=False)(plan)


def confirm_by_name(view: "TextView | JsonView", name: str, given: str) -> "Confirm":
    """Show a plan that cannot be undone, and ask for the cluster's name."""
    if given not in {"", name}:
        raise UsageError(f"--confirm is {given!r}, but the cluster is {name!r}")
    question = f"Type the cluster's name ({name}) to continue"
    return _confirmation(
        view, lambda: typer.prompt(question, err=True) == name, given=bool(given), flag=f"--confirm {name}"
    )


def _confirmation(view: "TextView | JsonView", ask: Callable[[], bool], *, given: bool, flag: str) -> "Confirm":
    def confirm(plan: str) -> None:
        view.pause()
        echo(f"\n{plan}\n", err=True)
        if given:
            return
        if not sys.stdin.isatty():
            raise UsageError("no terminal to confirm on", hint=f"Pass {flag}.")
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
