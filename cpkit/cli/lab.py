"""cpkit lab."""

import os
import shlex
import sys
import time
from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, new_app
from cpkit.cli.console import OutputFormat, confirm_on_terminal, echo, print_json, print_page, print_result, run_view
from cpkit.errors import CpkitError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from cpkit.lab.layout import Layout, Machine
    from cpkit.output.progress import JsonView, TextView


lab_app = new_app(
    """Manage labs: test environments whose hosts are containers that run systemd and SSH, with fault injection.

Specify a NODE as `cp1` in the default lab, which is named `lab`, or as `t1/cp1` in a lab named `t1`."""
)

NameArgument = Annotated[str, typer.Argument(metavar="[NAME]", help="Lab name.")]
NodesArgument = Annotated[list[str], typer.Argument(metavar="NODE...", help="Hosts, as NODE or LAB/NODE.")]


@lab_app.command(
    epilog=examples(
        "cpkit lab up", "cpkit lab up big --nodes 5 --workers 3 --spare 1", "cpkit lab up office --like cis,proxy"
    )
)
def up(
    name: NameArgument = "lab",
    *,
    nodes: Annotated[
        int | None, typer.Option(help="Number of control-plane nodes: 1, 3, 5, or 7.  [default: 3]")
    ] = None,
    balancers: Annotated[int | None, typer.Option(help="Number of load balancers: 0 to 2.  [default: 2]")] = None,
    workers: Annotated[int | None, typer.Option(help="Number of workers.  [default: 2]")] = None,
    spare: Annotated[int | None, typer.Option(help="Number of spare hosts outside the cluster.  [default: 0]")] = None,
    kubernetes_version: Annotated[
        str | None, typer.Option(help="Kubernetes version, for example 1.36.3 or 1.36.  [default: chosen by cpkit]")
    ] = None,
    like: Annotated[
        str | None,
        typer.Option(metavar="TRAITS", help="Real-world host traits to simulate, for example cis,proxy, or all."),
    ] = None,
    output: opt.Output = "table",
) -> None:
    """Create a lab, start its stopped hosts, or add hosts to it."""
    from cpkit.lab.containers import inspect, up
    from cpkit.lab.layout import Sizes
    from cpkit.lab.traits import parse
    from cpkit.output.lab import lab_json, lab_page

    traits = None if like is None else parse(like)
    began = time.monotonic()
    with run_view(output) as view:
        changed = up(name, Sizes(nodes, balancers, workers, spare, kubernetes_version, traits), _progress(view))
    lab = inspect(name)
    if output == "json":
        print_result(output, "", changed=[machine.name for machine in changed], **lab_json(lab))
        return
    print_page(lab_page(lab), soft_wrap=True)
    echo(f"\nUp in {time.monotonic() - began:.1f} s." if changed else f"\nLab {name!r} was already up.")
    node = _node_name(lab.layout, lab.layout.machines[0])
    echo(f"Next:\n  cpkit bootstrap -i {name}\n  cpkit lab ssh {node}\n  cpkit lab down {name}")


@lab_app.command(epilog=examples("cpkit lab down", "cpkit lab down t1", "cpkit lab down --all --image"))
def down(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="Lab name.  [default: lab]")] = None,
    *,
    every: Annotated[bool, typer.Option("--all", help="Delete every lab on this machine.")] = False,
    image: Annotated[bool, typer.Option("--image", help="Also delete the cached base image.")] = False,
    yes: opt.Yes = False,
    output: opt.Output = "table",
) -> None:
    """Delete a lab, including its containers, network, keys, and inventory."""
    from cpkit.lab.containers import all_names, down
    from cpkit.lab.image import remove_images

    if name and every:
        raise UsageError("specify either a lab name or --all, not both")
    names = all_names() if every else (name or "lab",)
    if every and names:
        confirm_on_terminal(f"This deletes every lab on this machine: {', '.join(names)}", yes=yes)
    with run_view(output) as view:
        deleted = [lab for lab in names if down(lab, _progress(view))]
    if not (deleted or every or image):
        raise UsageError(f"there is no lab {names[0]!r}", hint="List labs: cpkit lab list")
    images = remove_images() if image else 0
    lines = [f"Deleted lab {lab!r}." for lab in deleted] + ([f"Base images deleted: {images}."] if image else [])
    print_result(output, "\n".join(lines) or "No labs found.", deleted=deleted, images=images)


@lab_app.command(epilog=examples("cpkit lab web", "cpkit lab web t1"))
def web(name: NameArgument = "lab", output: opt.Output = "table") -> None:
    """Deploy two web servers behind a Service in a lab cluster, and send requests to them."""
    from cpkit.operations.lab.web import serve_web

    with run_view(output) as view:
        address, pods = serve_web(name, view)
    text = f"The web Service at {address} responds from {' and '.join(pods)}."
    print_result(output, text, address=address, pods=[*pods])


@lab_app.command(epilog=examples("cpkit lab up old && cpkit lab kubeadm old"))
def kubeadm(name: NameArgument = "lab", output: opt.Output = "table") -> None:
    """Create a kubeadm cluster in a new lab, for trying out `cpkit adopt`."""
    from cpkit.operations.lab.kubeadm import adopt_options, make_kubeadm_cluster
    from cpkit.operations.lab.kubeadm_files import KubeadmOptions

    with run_view(output) as view:
        seconds = make_kubeadm_cluster(name, KubeadmOptions(), view)
    then = f"Next:\n  cpkit adopt {name}-adopted {shlex.join(adopt_options(name))}"
    text = f"\nCreated a kubeadm cluster in {seconds:.0f} s.\n{then}"
    print_result(output, text, seconds=round(seconds, 1), adopt_options=adopt_options(name))


@lab_app.command(epilog=examples("cpkit lab operator", "cpkit lab operator t1"))
def operator(name: NameArgument = "lab", output: opt.Output = "table") -> None:
    """Build the operator image from this checkout, and install it in a lab cluster."""
    from cpkit.cli.operator import print_installed
    from cpkit.inventory.load import load_inventory
    from cpkit.operations.lab.operator import load_image
    from cpkit.operations.operator import OperatorOptions, install_operator

    cluster = load_inventory(name)
    with run_view(output) as view:
        image = load_image(cluster, view)
        changed = install_operator(cluster, OperatorOptions(image), view, confirm=lambda _: None)
    print_installed(changed, output)


@lab_app.command("list", epilog=examples("cpkit lab list", "cpkit lab list -o json"))
def list_labs(output: opt.Output = "table") -> None:
    """List labs and the state of their hosts."""
    from cpkit.lab.containers import inspect
    from cpkit.lab.layout import lab_names
    from cpkit.output.lab import lab_json, lab_page

    labs = [inspect(name) for name in lab_names()]
    if output == "json":
        print_json([lab_json(lab) for lab in labs])
    elif not labs:
        echo("No labs found. Create one: cpkit lab up")
    for lab in labs if output == "table" else ():
        print_page(lab_page(lab), soft_wrap=True)


@lab_app.command(
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
    epilog=examples("cpkit lab ssh cp1", "cpkit lab ssh t1/lb1 -- sudo journalctl -u haproxy"),
)
def ssh(
    node: Annotated[str, typer.Argument(metavar="NODE", help="Host, as NODE or LAB/NODE.")],
    command: Annotated[list[str] | None, typer.Argument(metavar="[-- COMMAND...]", help="Command to run.")] = None,
) -> None:
    """Open a shell or run a command on a host."""
    from cpkit.lab.containers import ssh_command
    from cpkit.lab.layout import find_node

    words = command or []
    argv = ssh_command(*find_node(node), words[1:] if words[:1] == ["--"] else words)
    try:
        os.execvp(argv[0], argv)  # noqa: S606
    except FileNotFoundError as error:
        raise CpkitError("ssh is not installed", hint="On Debian or Ubuntu: apt-get install openssh-client") from error


@lab_app.command(epilog=examples("cpkit lab stop cp2", "cpkit lab stop --power t1/cp1 t1/cp2"))
def stop(
    nodes: NodesArgument,
    *,
    power: Annotated[
        bool, typer.Option("--power", help="Simulate a power failure instead of a clean shutdown.")
    ] = False,
    output: opt.Output = "table",
) -> None:
    """Shut down hosts, keeping their disks."""
    from cpkit.lab.faults import stop

    _on_nodes(nodes, output, "stopped", lambda layout, machines: stop(layout, machines, power=power))


@lab_app.command(epilog=examples("cpkit lab start cp2"))
def start(nodes: NodesArgument, output: opt.Output = "table") -> None:
    """Start stopped hosts, and wait until they accept SSH connections."""
    from cpkit.lab.faults import start

    with run_view(output) as view:
        _on_nodes(nodes, output, "started", lambda layout, machines: start(layout, machines, _progress(view)))


@lab_app.command(epilog=examples("cpkit lab pause cp1"))
def pause(nodes: NodesArgument, output: opt.Output = "table") -> None:
    """Freeze all processes on hosts, so that connections stay open but get no response."""
    from cpkit.lab.faults import pause

    _on_nodes(nodes, output, "frozen", pause)


@lab_app.command(epilog=examples("cpkit lab unpause cp1"))
def unpause(nodes: NodesArgument, output: opt.Output = "table") -> None:
    """Resume paused hosts."""
    from cpkit.lab.faults import unpause

    _on_nodes(nodes, output, "unfrozen", unpause)


@lab_app.command(epilog=examples("cpkit lab partition cp1", "cpkit lab partition cp1 --from cp2 --from lb1 --one-way"))
def partition(
    node: Annotated[str, typer.Argument(metavar="NODE", help="Host, as NODE or LAB/NODE.")],
    *,
    others: Annotated[
        list[str] | None, typer.Option("--from", metavar="NODE", help="Partition only from this host. Can be repeated.")
    ] = None,
    one_way: Annotated[bool, typer.Option("--one-way", help="Drop only the packets that NODE sends.")] = False,
    output: opt.Output = "table",
) -> None:
    """Partition a host from the other hosts.

    The partition lasts until you run `cpkit lab heal` or restart the host. SSH from this machine still works.
    """
    from cpkit.lab.faults import partition
    from cpkit.lab.layout import find_node

    layout, machine = find_node(node)
    named = [layout.machine(other.removeprefix(f"{layout.name}/")) for other in others or ()]
    chosen = named or [other for other in layout.machines if other != machine]
    partition(layout, machine, chosen, one_way=one_way)
    how = "can no longer reach" if one_way else "is partitioned from"
    names = [other.name for other in chosen]
    text = f"{_node_name(layout, machine)} {how} {', '.join(names)}."
    print_result(output, text, lab=layout.name, node=machine.name, cut_from=names, one_way=one_way)


@lab_app.command(epilog=examples("cpkit lab heal", "cpkit lab heal t1"))
def heal(name: NameArgument = "lab", output: opt.Output = "table") -> None:
    """Remove all network partitions in a lab."""
    from cpkit.lab.faults import heal
    from cpkit.lab.layout import known_layout

    healed = heal(known_layout(name))
    print_result(output, f"Healed: {', '.join(healed)}." if healed else "No partitions found.", healed=[*healed])


def _progress(view: "TextView | JsonView") -> "Callable[[str], None]":
    """Report progress on one updating line in a terminal, and line by line otherwise."""
    return view.status if sys.stderr.isatty() else view.say


def _on_nodes(
    nodes: list[str], output: OutputFormat, done: str, work: "Callable[[Layout, list[Machine]], None]"
) -> None:
    """Group nodes by lab, and call `work` for each group."""
    from cpkit.lab.layout import find_node

    grouped: dict[Layout, list[Machine]] = {}
    for layout, machine in map(find_node, dict.fromkeys(nodes)):
        grouped.setdefault(layout, []).append(machine)
    for layout, machines in grouped.items():
        work(layout, machines)
        text = f"{', '.join(_node_name(layout, machine) for machine in machines)}: {done}."
        print_result(output, text, lab=layout.name, nodes=[machine.name for machine in machines], done=done)


def _node_name(layout: "Layout", machine: "Machine") -> str:
    return machine.name if layout.name == "lab" else f"{layout.name}/{machine.name}"
