"""The command table, and the entry point that turns errors into messages and exit codes."""

import atexit
import gc
import resource
import sys
from contextlib import suppress
from difflib import get_close_matches
from importlib import import_module
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from cpkit import __version__, compat
from cpkit.cli.console import echo
from cpkit.errors import CpkitError, Exit, without_secrets

# Commands by task. Each has the module in this package that defines `<command>_app`, and its line in `cpkit --help`.
COMMAND_GROUPS = {
    "Set up a cluster": {
        "init": ("inventory", "Generate an inventory for a new cluster."),
        "preflight": ("bootstrap", "Check that hosts meet the requirements."),
        "bootstrap": ("bootstrap", "Create a highly available cluster."),
        "adopt": ("inventory", "Generate an inventory for a kubeadm or Kubespray cluster."),
        "kubeconfig": ("kubeconfig", "Write an admin or OIDC kubeconfig."),
    },
    "Inspect and troubleshoot": {
        "health": ("health", "Check cluster health and suggest fixes."),
        "certs": ("certs", "List certificates and keys with their expiration dates."),
        "plan": ("reconfigure", "Show drift between the inventory and the nodes."),
        "gate": ("health", "Check whether a node is safe to take down."),
        "runs": ("runs", "Show the history and results of previous runs."),
    },
    "Maintain a cluster": {
        "upgrade": ("upgrade", "Upgrade Kubernetes and etcd, one node at a time."),
        "reconfigure": ("reconfigure", "Apply inventory changes, one node at a time."),
        "node": ("nodes", "Add, remove, or replace nodes."),
        "rotate-certs": ("certs", "Renew certificates or rotate CAs."),
        "encryption": ("encryption", "Inspect or rotate the encryption key for Secrets."),
        "etcd": ("etcd", "Inspect, maintain, and recover etcd."),
        "operator": ("operator", "Manage the in-cluster cpkit operator."),
        "unlock": ("runs", "Release a stale cluster lock."),
        "reset": ("bootstrap", "Tear down a cluster, keeping its data on the hosts."),
    },
    "Back up and restore": {
        "backup": ("backup", "Create, list, verify, and prune backups."),
        "restore": ("restore", "Restore a cluster from a backup."),
    },
    "Local tools": {
        "inventory": ("inventory", "Validate an inventory and show its resolved values."),
        "schema": ("inventory", "Print the JSON Schema for inventory variables."),
        "artifacts": ("artifacts", "Download, verify, and bundle binaries and images."),
        "lab": ("lab", "Manage container-based test environments."),
        "completion": ("about", "Generate a shell completion script."),
        "version": ("about", "Print the cpkit version and the versions it installs."),
    },
}
COMMANDS = {name: command for group in COMMAND_GROUPS.values() for name, command in group.items()}


class LazyGroup(TyperGroup):
    """Lists all commands, but imports only the one that is run."""

    def list_commands(self, ctx: Any) -> list[str]:  # noqa: ARG002
        """Return the names of all commands, in the order of `cpkit --help`."""
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:  # noqa: ARG002
        """Return a stub with the command's name and summary, which is enough to list it."""
        return TyperCommand(cmd_name, short_help=COMMANDS[cmd_name][1]) if cmd_name in COMMANDS else None

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        """List the commands under one heading per task, aligned across headings."""
        width = max(map(len, COMMANDS))
        for title, group in COMMAND_GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in group.items()])

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Import the command that is being run or completed."""
        args = compat.translate(args)
        if args[0] == "help":
            args = [*args[1:], "--help"]
        if not ctx.resilient_parsing and args[0] not in COMMANDS and (close := get_close_matches(args[0], COMMANDS, 1)):
            ctx.fail(f"No such command {args[0]!r}. Did you mean {close[0]!r}?")
        name, command, rest = super().resolve_command(ctx, args)
        if name:
            app = getattr(import_module(f"cpkit.cli.{COMMANDS[name][0]}"), f"{name.replace('-', '_')}_app")
            command = typer.main.get_command(app)
            command.name = name
        return name, command, rest


app = typer.Typer(
    name="cpkit",
    cls=LazyGroup,
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
    help="Deploy and maintain highly available Kubernetes clusters.",
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


def _print_version(value: bool) -> None:
    if value:
        echo(f"cpkit {__version__}")
        raise typer.Exit


@app.callback()
def root(
    *,
    version: bool = typer.Option(False, "--version", callback=_print_version, is_eager=True, help="Print the version."),
) -> None:
    """Deploy and maintain highly available Kubernetes clusters."""


def main() -> None:
    """Run the command line and turn every CpkitError into a message and an exit code."""
    # Imports create many objects and almost no garbage. Scanning them, also at exit, would be a quarter of a short run.
    gc.set_threshold(50_000)
    atexit.register(gc.freeze)
    with suppress(ValueError):  # the limit is already lower
        resource.setrlimit(resource.RLIMIT_CORE, (1, 1))  # core dumps would contain keys; 0 still dumps to a pipe
    try:
        app(standalone_mode=True)
    except CpkitError as error:
        where = f"{error.node}: " if error.node else ""
        echo(f"Error: {where}{error.message}", err=True)
        if error.hint:
            echo(f"  {error.hint}", err=True)
        sys.exit(error.code)
    except OSError as error:  # a full disk, or a file that cannot be read
        echo(f"Error: {without_secrets(str(error))}", err=True)
        sys.exit(Exit.FAILED)
    except KeyboardInterrupt:
        echo("Interrupted.", err=True)
        sys.exit(Exit.INTERRUPTED)
