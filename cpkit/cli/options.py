"""Options that several commands share."""

from pathlib import Path
from typing import Annotated

import typer

from cpkit.cli import complete
from cpkit.cli.console import OutputFormat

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


def split_names(values: list[str] | None) -> frozenset[str]:
    """Read an option that may be repeated and takes comma-separated names."""
    return frozenset(name.strip() for words in values or () for name in words.split(",") if name.strip())


KubeconfigOption = Annotated[
    Path | None, typer.Option(help="Path to write the kubeconfig to.", show_default="~/.kube/CLUSTER.conf")
]
MergeOption = Annotated[bool, typer.Option("--merge", help="Merge into the kubeconfig, keeping its other clusters.")]
