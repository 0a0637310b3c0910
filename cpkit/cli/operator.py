"""cpkit operator."""

import os
from pathlib import Path
from typing import Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import OutputFormat, confirm_by_name, confirm_with, echo, print_result, run_view
from cpkit.errors import UsageError

operator_app = new_app(
    """Manage the in-cluster operator, which reports health, renews certificates, runs upgrades, and takes backups.

Configure it with custom resources. See `kubectl explain` for `controlplane.spec`, `backupschedule.spec`, and
`backup.spec`."""
)
ImageOption = Annotated[
    str,
    typer.Option(
        "--image",
        metavar="IMAGE",
        help="Operator image, built from cpkit's Containerfile.",
        envvar="CPKIT_OPERATOR_IMAGE",
    ),
]


@operator_app.command(
    epilog=examples(
        "cpkit operator install -i prod --image registry.example.org/cpkit:0.1",
        "cpkit operator install -i prod --no-manifests",
    )
)
def install(
    inventory: opt.Inventory,
    *,
    image: ImageOption = "",
    manifests: Annotated[
        bool,
        typer.Option("--manifests/--no-manifests", help="Apply the manifests, or leave that to another tool."),
    ] = True,
    yes: opt.Yes = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Install or update the operator.

    cpkit creates a dedicated user on every host, and a Secret with the operator's SSH key and the inventory. The
    command is idempotent. Run it again after you add nodes or change the inventory.
    """
    from cpkit.operations.operator import OperatorOptions, install_operator

    if manifests and not image:
        raise UsageError("no operator image specified", hint="Build it from cpkit's Containerfile, and pass --image.")
    cluster = load_cluster(inventory, ask_become_pass, "operator")
    options = OperatorOptions(image, manifests)
    with run_view(output) as view:
        changed = install_operator(cluster, options, view, confirm=confirm_with(view, yes=yes))
    print_installed(changed, output)


def print_installed(changed: tuple[str, ...], output: OutputFormat = "table") -> None:
    """Print what the installation changed, and how to check on the operator."""
    then = "Next: kubectl -n cpkit get controlplane,backupschedules,backups"
    print_result(output, "\n".join(["", *(changed or ("No changes were needed.",)), "", then]), changed=changed)


@operator_app.command(epilog=examples("cpkit operator uninstall -i prod"))
def uninstall(
    inventory: opt.Inventory,
    *,
    confirm: opt.Confirm = "",
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Remove the operator, its custom resources, and its user on every host.

    Backups are not deleted.
    """
    from cpkit.operations.operator import uninstall_operator

    cluster = load_cluster(inventory, ask_become_pass, "operator")
    with run_view(output) as view:
        uninstall_operator(cluster, view, confirm=confirm_by_name(view, cluster.name, confirm))
    print_result(output, f"\nThe operator was removed from {cluster.name}.", cluster=cluster.name)


@operator_app.command(
    epilog=examples("cpkit operator manifests --image registry.example.org/cpkit:0.1 > operator.yaml")
)
def manifests(image: ImageOption) -> None:
    """Print the operator manifests, for use with GitOps.

    To create the Secret that they need, run `cpkit operator install --no-manifests`.
    """
    from cpkit.operations.operator import manifests

    echo(manifests(image), nl=False)


@operator_app.command(
    epilog=examples(
        "cpkit operator run --kubeconfig ~/.kube/prod.conf",
        note="For development. Run it on a cluster host; the operator's SSH key is not accepted from elsewhere.",
    )
)
def run(
    *,
    kubeconfig: Annotated[
        Path | None,
        typer.Option(help="Use this kubeconfig instead of the in-cluster configuration.", show_default=False),
    ] = None,
    port: Annotated[int, typer.Option(help="Port for /healthz, /readyz, and /metrics.")] = 8080,
) -> None:
    """Run one operator replica.

    This is the command that the operator's Pods run.
    """
    if kubeconfig:
        os.environ["KUBECONFIG"] = str(kubeconfig)  # the client reads it when it is imported
    try:
        from cpkit.operator.run import run_replica
    except ImportError as error:
        raise UsageError(
            f"the operator needs more packages: {error}", hint="In cpkit's checkout: pip install '.[operator]'"
        ) from error
    run_replica(kubeconfig, port)
