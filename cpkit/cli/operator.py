"""cpkit operator."""

import os
from pathlib import Path
from typing import Annotated

import typer

from cpkit.cli.options import (
    AskBecomePassOption,
    ConfirmOption,
    InventoryOption,
    OutputFormat,
    OutputOption,
    YesOption,
    confirm_by_name,
    confirm_with,
    echo,
    examples,
    load_cluster,
    new_app,
    print_result,
    run_view,
)
from cpkit.errors import UsageError

operator_app = new_app(
    """Run cpkit inside the cluster: it reports health, renews certificates, upgrades and takes backups.

It is asked by custom resources: `kubectl explain controlplane.spec`, `backupschedule.spec` and `backup.spec`."""
)
ImageOption = Annotated[
    str,
    typer.Option(
        "--image", metavar="IMAGE", help="Its image, built from cpkit's Containerfile.", envvar="CPKIT_OPERATOR_IMAGE"
    ),
]


@operator_app.command(
    epilog=examples(
        "cpkit operator install -i prod --image registry.example.org/cpkit:0.1",
        "cpkit operator install -i prod --no-manifests",
    )
)
def install(
    inventory: InventoryOption,
    *,
    image: ImageOption = "",
    manifests: Annotated[
        bool,
        typer.Option("--manifests/--no-manifests", help="Apply the manifests, or leave that to somebody else."),
    ] = True,
    yes: YesOption = False,
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Install the operator, or bring it up to date; a second run changes nothing.

    It gets a user of its own on every machine, and a Secret with its key and the inventory. Run this again after nodes
    were added or the inventory was changed.
    """
    from cpkit.operations.operator import OperatorOptions, install_operator

    if manifests and not image:
        raise UsageError("which image is to run?", hint="Build it from cpkit's Containerfile, and name it with --image")
    cluster = load_cluster(inventory, ask_become_pass, instead="run cpkit by cron, as docs/backup.md shows")
    options = OperatorOptions(image, manifests)
    with run_view(output) as view:
        changed = install_operator(cluster, options, view, confirm=confirm_with(view, yes=yes))
    print_installed(changed, output)


def print_installed(changed: tuple[str, ...], output: OutputFormat = "table") -> None:
    """Say what an installation has changed, and what to look at."""
    then = "Next: kubectl -n cpkit get controlplane,backupschedules,backups"
    print_result(output, "\n".join(["", *(changed or ("Nothing was to be changed.",)), "", then]), changed=changed)


@operator_app.command(epilog=examples("cpkit operator uninstall -i prod"))
def uninstall(
    inventory: InventoryOption,
    *,
    confirm: ConfirmOption = "",
    ask_become_pass: AskBecomePassOption = False,
    output: OutputOption = "table",
) -> None:
    """Remove the operator, its custom resources and its user on every machine. Backups stay in their stores."""
    from cpkit.operations.operator import uninstall_operator

    cluster = load_cluster(inventory, ask_become_pass, instead="run cpkit by cron, as docs/backup.md shows")
    with run_view(output) as view:
        uninstall_operator(cluster, view, confirm=confirm_by_name(view, cluster.name, confirm))
    print_result(output, f"\nThe operator was removed from {cluster.name}.", cluster=cluster.name)


@operator_app.command(
    epilog=examples("cpkit operator manifests --image registry.example.org/cpkit:0.1 > operator.yaml")
)
def manifests(image: ImageOption) -> None:
    """Print the operator's manifests, for GitOps; `install --no-manifests` makes the Secret that goes with them."""
    from cpkit.operations.operator import manifests

    echo(manifests(image), nl=False)


@operator_app.command(
    epilog=examples(
        "cpkit operator run --kubeconfig ~/.kube/prod.conf",
        note="For developers, on one of the cluster's machines: no other may use its key.",
    )
)
def run(
    *,
    kubeconfig: Annotated[
        Path | None, typer.Option(help="Reach the API by this kubeconfig, rather than as a Pod.", show_default=False)
    ] = None,
    port: Annotated[int, typer.Option(help="Port of /healthz, /readyz and /metrics.")] = 8080,
) -> None:
    """Run one replica of the operator; this is what its Pods do."""
    if kubeconfig:
        os.environ["KUBECONFIG"] = str(kubeconfig)  # the client reads it when it is imported
    try:
        from cpkit.operator.run import run_replica
    except ImportError as error:
        raise UsageError(
            f"the operator needs more packages: {error}", hint="In cpkit's checkout: pip install '.[operator]'"
        ) from error
    run_replica(kubeconfig, port)
