"""Options that several commands share."""

from pathlib import Path
from typing import Annotated

import typer

from cpkit.cli import complete
from cpkit.cli.console import OutputFormat

Inventory = Annotated[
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
Output = Annotated[
    OutputFormat,
    typer.Option("--output", "-o", help="Output format. For commands that change nodes, json prints JSON Lines."),
]
NodeArgument = Annotated[
    str, typer.Argument(metavar="NODE", help="Node name from the inventory.", autocompletion=complete.nodes)
]
AskBecomePass = Annotated[bool, typer.Option("--ask-become-pass", "-K", help="Prompt for the sudo password.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
Confirm = Annotated[
    str, typer.Option("--confirm", metavar="CLUSTER", help="Confirm without a prompt by giving the cluster name.")
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the plan without changing anything.")]
Ignore = Annotated[
    list[str] | None, typer.Option("--ignore", metavar="CHECK[,CHECK]", help="Preflight checks to skip.")
]
AllowDegraded = Annotated[
    bool,
    typer.Option("--allow-degraded", help="Proceed even if other nodes are unhealthy. Quorum is always protected."),
]
DrainTimeout = Annotated[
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
Kubeconfig = Annotated[
    Path | None, typer.Option(help="Path to write the kubeconfig to.", show_default="~/.kube/CLUSTER.conf")
]
Merge = Annotated[bool, typer.Option("--merge", help="Merge into the kubeconfig, keeping its other clusters.")]
NoBackup = Annotated[bool, typer.Option("--no-backup", help="Do not take a backup first.")]

# Backup locations and keys
BackupArgument = Annotated[
    str, typer.Argument(metavar="BACKUP", help="Backup name, or `latest`.", autocompletion=complete.backups)
]
Store = Annotated[
    str,
    typer.Option(
        "--store",
        "-s",
        metavar="STORE",
        help="Backup location: a directory, sftp://user@host/path, or s3://bucket/prefix?endpoint=URL. "
        "Defaults to backup_store in the inventory.",
    ),
]
Recipient = Annotated[
    list[str] | None,
    typer.Option("--recipient", "-r", metavar="age1…", help="Encrypt to this public key. Can be repeated."),
]
PassphraseFile = Annotated[
    Path | None, typer.Option("--passphrase-file", help="Read the passphrase from the first line of this file.")
]
Identity = Annotated[
    Path | None, typer.Option("--identity", "-I", metavar="FILE", help="Private key file for decrypting backups.")
]
AllowUnencrypted = Annotated[
    bool, typer.Option("--allow-unencrypted", help="Accept an unencrypted backup even though a key was given.")
]
Lost = Annotated[
    list[str] | None, typer.Option("--lost", metavar="NODE[,NODE]", help="Nodes that are permanently lost.")
]


def split_names(values: list[str] | None) -> frozenset[str]:
    """Read an option that may be repeated and takes comma-separated names."""
    return frozenset(name.strip() for words in values or () for name in words.split(",") if name.strip())
