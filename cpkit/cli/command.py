"""Define commands, and load the inventory that they work on."""

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import typer
from typer.core import TyperCommand

from cpkit.cli.console import echo, sudo_password
from cpkit.errors import Refused, UsageError

if TYPE_CHECKING:
    from cpkit.inventory.cluster import Cluster
    from cpkit.layout.model import Operation


Function = TypeVar("Function", bound=Callable[..., Any])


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
            f"{layout.name} manages the control plane of {cluster.name}, and {layout.why_unsupported}",
            hint=f"Instead: {layout.unsupported[operation]}",
        )
    warn_ignored_hosts(cluster)
    return cluster.with_sudo_password(sudo_password(ask))
