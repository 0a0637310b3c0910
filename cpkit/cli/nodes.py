"""cpkit node add, remove and replace."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli import complete
from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import OutputFormat, confirm_with, print_result, run_view
from cpkit.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from cpkit.operations.nodes.change import NodeOptions, NodeResult


node_app = new_app(
    """Add, remove, or replace nodes in a running cluster.

cpkit changes one etcd member at a time, and refuses any change that would lose quorum. It drains nodes before removing
them, and updates the inventory. To resume an interrupted run, run the same command again."""
)


@node_app.command(
    epilog=examples(
        "cpkit node add -i prod cp4=192.0.2.14 cp5=192.0.2.15", "cpkit node add -i prod --worker wk3=192.0.2.33"
    )
)
def add(
    inventory: opt.Inventory,
    nodes: Annotated[
        list[str], typer.Argument(metavar="NODE=ADDRESS...", help="Names and addresses of the new nodes.")
    ],
    *,
    worker: Annotated[bool, typer.Option("--worker", help="Add workers instead of control-plane nodes.")] = False,
    ignore: opt.Ignore = None,
    allow_degraded: opt.AllowDegraded = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Add nodes to the cluster and the inventory.

    The new hosts must pass the preflight checks. A control-plane node joins etcd as a learner, and is promoted once it
    has caught up. Its API server then starts and is added to the load balancers.
    """
    from cpkit.operations.nodes.change import NodeOptions
    from cpkit.operations.nodes.control_plane import add_nodes
    from cpkit.operations.nodes.workers import add_workers

    options = NodeOptions(tuple(nodes), allow_degraded=allow_degraded, ignore=opt.split_names(ignore), dry_run=dry_run)
    operation = add_workers if worker else add_nodes
    _change_nodes(operation, inventory, options, output, ask=ask_become_pass, yes=yes)


@node_app.command(epilog=examples("cpkit node remove -i prod cp5 cp4", "cpkit node remove -i prod cp3 --dry-run"))
def remove(
    inventory: opt.Inventory,
    nodes: Annotated[
        list[str],
        typer.Argument(metavar="NODE...", help="Node names from the inventory.", autocompletion=complete.nodes),
    ],
    *,
    drain_timeout: opt.DrainTimeout = None,
    allow_degraded: opt.AllowDegraded = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Remove running or failed nodes from the cluster and the inventory.

    cpkit drains reachable nodes and stops their services. Their data is moved aside, not deleted.
    """
    from cpkit.operations.nodes.change import NodeOptions
    from cpkit.operations.nodes.control_plane import remove_nodes
    from cpkit.operations.nodes.workers import remove_workers

    options = NodeOptions(
        tuple(dict.fromkeys(nodes)), allow_degraded=allow_degraded, drain_timeout=drain_timeout, dry_run=dry_run
    )
    operation = remove_workers if _are_workers(inventory, options.nodes) else remove_nodes
    _change_nodes(operation, inventory, options, output, ask=ask_become_pass, yes=yes)


@node_app.command(
    epilog=examples(
        "cpkit node replace -i prod cp2",
        "cpkit node replace -i prod cp2 --address 192.0.2.14",
        "cpkit node replace -i prod cp2 --abandon-data",
    )
)
def replace(
    inventory: opt.Inventory,
    node: opt.NodeArgument,
    *,
    address: Annotated[
        str, typer.Option("--address", metavar="ADDRESS", help="Address of the replacement host, if it differs.")
    ] = "",
    abandon_data: Annotated[
        bool,
        typer.Option("--abandon-data", help="Move damaged etcd data aside, and start with an empty data directory."),
    ] = False,
    drain_timeout: opt.DrainTimeout = None,
    ignore: opt.Ignore = None,
    allow_degraded: opt.AllowDegraded = False,
    yes: opt.Yes = False,
    dry_run: opt.DryRun = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Replace a node that lost its host or disk, keeping its name.

    cpkit removes the lost member from etcd, and then joins the replacement as `cpkit node add` does. A healthy node is
    never replaced.
    """
    from cpkit.operations.nodes.change import NodeOptions
    from cpkit.operations.nodes.control_plane import replace_node
    from cpkit.operations.nodes.workers import replace_worker

    options = NodeOptions(
        (node,),
        address,
        abandon_data=abandon_data,
        drain_timeout=drain_timeout,
        allow_degraded=allow_degraded,
        ignore=opt.split_names(ignore),
        dry_run=dry_run,
    )
    operation = replace_worker if _are_workers(inventory, (node,)) else replace_node
    _change_nodes(operation, inventory, options, output, ask=ask_become_pass, yes=yes)


def _are_workers(inventory: str, names: tuple[str, ...]) -> bool:
    """Return whether the nodes are workers. Reject a mix of workers and control-plane nodes."""
    from cpkit.inventory.load import load_inventory

    workers = {node.name for node in load_inventory(inventory).workers} & set(names)
    if workers and workers != set(names):
        hint = "Remove workers and control-plane nodes with separate commands."
        raise UsageError(f"{min(workers)} is a worker, but {min(set(names) - workers)} is not", hint=hint)
    return bool(workers)


def _change_nodes(
    operation: "Callable[..., NodeResult]",
    inventory: str,
    options: "NodeOptions",
    output: OutputFormat,
    *,
    ask: bool,
    yes: bool,
) -> None:
    from cpkit.output.nodes import node_change_summary

    cluster = load_cluster(inventory, ask, "change-nodes")
    with run_view(output) as view:
        result = operation(cluster, options, view, confirm=confirm_with(view, yes=yes))
    print_result(
        output,
        node_change_summary(result, dry_run=options.dry_run),
        changed=result.done,
        plan=result.plan,
        summary=result.tolerance,
        availability=result.availability,
        warning=result.warning,
        budgets=[asdict(budget) for budget in result.budgets],
        directory=result.directory,
    )
