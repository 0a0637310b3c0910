"""Run cpkit's commands, and turn errors into messages and exit codes."""

import resource
import sys
from contextlib import suppress
from difflib import get_close_matches
from importlib import import_module
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from cpkit import __version__, earlier
from cpkit.cli.options import echo
from cpkit.errors import CpkitError, Exit, without_secrets

# Each command: the module beside this one that holds it, as `<command>_app`, and its line of help.
COMMANDS = {
    "init": ("cluster", "Write a commented inventory."),
    "adopt": ("cluster", "Find a running cluster of kubeadm's or kubespray's, and write its inventory."),
    "schema": ("cluster", "Print the JSON Schema of an inventory's variables."),
    "inventory": ("inventory", "Show what cpkit makes of an inventory."),
    "preflight": ("cluster", "Check machines before a bootstrap."),
    "bootstrap": ("cluster", "Bring up a highly available cluster."),
    "kubeconfig": ("cluster", "Write the administrator's kubeconfig on this machine."),
    "health": ("health", "Show whether a cluster is healthy, and why not."),
    "certs": ("certs", "List every certificate and key, and whether it is in use."),
    "rotate-certs": ("certs", "Renew certificates without a failed request."),
    "encryption": ("certs", "Show and rotate the key that encrypts Secrets in etcd."),
    "plan": ("cluster", "Compare every node with the inventory; exit code 5 if one differs."),
    "reconfigure": ("cluster", "Apply changed settings to a running cluster, one node at a time."),
    "upgrade": ("upgrade", "Upgrade a running cluster, one node at a time."),
    "node": ("nodes", "Add, remove and replace nodes of a running cluster."),
    "reset": ("cluster", "Take a cluster down; its data is moved aside, not deleted."),
    "gate": ("health", "Check whether a node can be taken down now; used by the playbooks."),
    "backup": ("backup", "Take, list, verify and prune backups of a cluster."),
    "restore": ("backup", "Restore a cluster from a backup."),
    "etcd": ("etcd", "Inspect and maintain etcd."),
    "operator": ("operator", "Run cpkit inside the cluster, as its custom resources ask."),
    "runs": ("runs", "Show what earlier runs did and how they ended."),
    "unlock": ("runs", "Release the lock of a dead run."),
    "artifacts": ("artifacts", "Fetch, verify and export the binaries and images of nodes."),
    "lab": ("lab", "Labs of containers that behave like machines."),
    "completion": ("about", "Print what makes Tab work in bash, zsh or fish."),
    "version": ("about", "Print cpkit's version, and those that it installs."),
}


class LazyGroup(TyperGroup):
    """Lists every command, and imports only the one that is called."""

    def list_commands(self, ctx: Any) -> list[str]:  # noqa: ARG002
        """The names of all commands, in reading order."""
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:  # noqa: ARG002
        """A command's name and help, which is enough to list it."""
        return TyperCommand(cmd_name, short_help=COMMANDS[cmd_name][1]) if cmd_name in COMMANDS else None

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """The command that is called or completed, imported now."""
        args = earlier.translate(args)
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
    with suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_CORE, (1, 1))  # no core dump, which would hold keys; 0 still feeds a pipe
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
