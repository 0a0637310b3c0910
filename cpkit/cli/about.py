"""cpkit completion and version."""

import json
from typing import Annotated, Literal

import typer
from typer.completion import get_completion_script  # type: ignore[attr-defined]

from cpkit import __version__
from cpkit.cli import options as opt
from cpkit.cli.command import examples, new_app
from cpkit.cli.console import echo

completion_app = new_app()


@completion_app.command(
    epilog=examples(
        "source <(cpkit completion bash)",
        'cpkit completion zsh > "${fpath[1]}/_cpkit"',
        "cpkit completion fish > ~/.config/fish/completions/cpkit.fish",
    )
)
def completion(
    shell: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(help="The shell to generate the script for.")],
) -> None:
    """Generate a shell completion script.

    It completes commands, options, inventories, nodes, and the names of backups stored in a directory.
    """
    echo(get_completion_script(prog_name="cpkit", complete_var="_CPKIT_COMPLETE", shell=shell))


version_app = new_app()


@version_app.command(epilog=examples("cpkit version", "cpkit version -o json"))
def version(output: opt.Output = "table") -> None:
    """Print the cpkit version, and the newest known patch release of each Kubernetes minor version."""
    from cpkit.versions import version_table

    rows = [
        {"kubernetes": str(row.kubernetes), "etcd": str(row.etcd), "containerd": str(row.containerd)}
        for row in version_table().minors.values()
    ]
    lines = [f"Kubernetes {row['kubernetes']}, etcd {row['etcd']}, containerd {row['containerd']}" for row in rows]
    document = json.dumps({"schema": 1, "version": __version__, "installs": rows}, indent=2)
    echo(document if output == "json" else "\n".join([f"cpkit {__version__}", *lines]))
