"""cpkit lab and artifacts."""

import json
import os
import shlex
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from cpkit.cli.options import OutputOption, echo, examples, new_app, run_view
from cpkit.errors import CpkitError, Exit, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from cpkit.binaries.cache import Entry, Target
    from cpkit.lab.containers import Lab
    from cpkit.lab.layout import Layout, Machine
    from cpkit.output.progress import JsonView, TextView


lab_app = new_app(
    """Labs of containers that behave like machines: they boot systemd, accept SSH, and can fail on purpose.

A NODE is `cp1` in the lab called `lab`, and `t1/cp1` in another."""
)

NameArgument = Annotated[str, typer.Argument(metavar="[NAME]", help="The lab.")]
NodesArgument = Annotated[list[str], typer.Argument(metavar="NODE...", help="NODE, or LAB/NODE.")]


@lab_app.command(
    epilog=examples(
        "cpkit lab up", "cpkit lab up big --nodes 5 --workers 3 --spare 1", "cpkit lab up office --like cis,proxy"
    )
)
def up(
    name: NameArgument = "lab",
    *,
    nodes: Annotated[int | None, typer.Option(help="Control-plane nodes: 1, 3, 5 or 7.  [default: 3]")] = None,
    balancers: Annotated[int | None, typer.Option(help="Load balancers: 0 to 2.  [default: 2]")] = None,
    workers: Annotated[int | None, typer.Option(help="Workers, which run Pods.  [default: 2]")] = None,
    spare: Annotated[int | None, typer.Option(help="Machines outside the cluster.  [default: 0]")] = None,
    kubernetes_version: Annotated[
        str | None, typer.Option(help="Version for the inventory, as 1.36.3 or 1.36.  [default: cpkit's]")
    ] = None,
    like: Annotated[
        str | None,
        typer.Option(metavar="TRAITS", help="Traits that its machines have in the world, as cis,proxy; or all."),
    ] = None,
) -> None:
    """Create a lab, start what is stopped in it, or add machines to it."""
    from cpkit.lab.containers import inspect, up
    from cpkit.lab.layout import Sizes
    from cpkit.lab.traits import parse

    traits = None if like is None else parse(like)
    began = time.monotonic()
    with run_view() as view:
        changed = up(name, Sizes(nodes, balancers, workers, spare, kubernetes_version, traits), _progress(view))
    lab = inspect(name)
    _print_lab(lab)
    echo(f"\nUp in {time.monotonic() - began:.1f} s." if changed else f"\nLab {name!r} was already up.")
    node = _node_name(lab.layout, lab.layout.machines[0])
    echo(f"Next:\n  cpkit bootstrap -i {name}\n  cpkit lab ssh {node}\n  cpkit lab down {name}")


@lab_app.command(epilog=examples("cpkit lab down", "cpkit lab down t1", "cpkit lab down --all --image"))
def down(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="The lab.  [default: lab]")] = None,
    *,
    every: Annotated[bool, typer.Option("--all", help="Every lab on this machine.")] = False,
    image: Annotated[bool, typer.Option("--image", help="Delete the cached base image, too.")] = False,
) -> None:
    """Delete a lab: its containers, network, keys and inventory."""
    from cpkit.lab.containers import all_names, down
    from cpkit.lab.image import remove_images

    if name and every:
        raise UsageError("name a lab or pass --all, not both")
    for lab in all_names() if every else (name or "lab",):
        with run_view() as view:
            deleted = down(lab, _progress(view))
        if deleted:
            echo(f"Deleted lab {lab!r}.")
        elif not (every or image):
            raise UsageError(f"there is no lab {lab!r}", hint="List labs: cpkit lab list")
    if image:
        echo(f"Base images deleted: {remove_images()}.")


@lab_app.command(epilog=examples("cpkit lab web", "cpkit lab web t1"))
def web(name: NameArgument = "lab") -> None:
    """Run two web servers behind a Service in a lab's cluster, and send them requests."""
    from cpkit.operations.lab.web import serve_web

    with run_view() as view:
        address, pods = serve_web(name, view)
    echo(f"The Service web answers at {address}, from {' and '.join(pods)}.")


@lab_app.command(epilog=examples("cpkit lab up old && cpkit lab kubeadm old"))
def kubeadm(name: NameArgument = "lab") -> None:
    """Have kubeadm make a cluster of a new lab's machines, to try cpkit adopt with."""
    from cpkit.operations.lab.kubeadm import adopt_options, make_kubeadm_cluster
    from cpkit.operations.lab.kubeadm_files import KubeadmOptions

    with run_view() as view:
        seconds = make_kubeadm_cluster(name, KubeadmOptions(), view)
    echo(f"\nkubeadm made a cluster in {seconds:.0f} s.")
    echo(f"Next:\n  cpkit adopt {name}-adopted {shlex.join(adopt_options(name))}")


@lab_app.command(epilog=examples("cpkit lab operator", "cpkit lab operator t1"))
def operator(name: NameArgument = "lab") -> None:
    """Build the operator's image from this checkout, and install it in a lab's cluster."""
    from cpkit.cli.operator import print_installed
    from cpkit.inventory.load import load_inventory
    from cpkit.operations.lab.operator import load_image
    from cpkit.operations.operator import OperatorOptions, install_operator

    cluster = load_inventory(name)
    with run_view() as view:
        image = load_image(cluster, view)
        changed = install_operator(cluster, OperatorOptions(image), view, confirm=lambda _: None)
    print_installed(changed)


@lab_app.command("list", epilog=examples("cpkit lab list", "cpkit lab list -o json"))
def list_labs(output: OutputOption = "table") -> None:
    """List labs and the state of their machines."""
    from cpkit.lab.containers import inspect
    from cpkit.lab.layout import lab_names

    labs = [inspect(name) for name in lab_names()]
    if output == "json":
        echo(json.dumps([_lab_json(lab) for lab in labs], indent=2))
    elif not labs:
        echo("There is no lab. Create one: cpkit lab up")
    for lab in labs if output == "table" else ():
        _print_lab(lab)


@lab_app.command(
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
    epilog=examples("cpkit lab ssh cp1", "cpkit lab ssh t1/lb1 -- sudo journalctl -u haproxy"),
)
def ssh(
    node: Annotated[str, typer.Argument(metavar="NODE", help="NODE, or LAB/NODE.")],
    command: Annotated[list[str] | None, typer.Argument(metavar="[-- COMMAND...]", help="Command to run.")] = None,
) -> None:
    """Open a shell on a machine, or run a command there."""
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
    power: Annotated[bool, typer.Option("--power", help="Cut the power instead of shutting down.")] = False,
) -> None:
    """Shut machines down; their disks stay."""
    from cpkit.lab.faults import stop

    _on_nodes(nodes, "stopped", lambda layout, machines: stop(layout, machines, power=power))


@lab_app.command(epilog=examples("cpkit lab start cp2"))
def start(nodes: NodesArgument) -> None:
    """Start stopped machines, and wait until they accept SSH."""
    from cpkit.lab.faults import start

    with run_view() as view:
        _on_nodes(nodes, "started", lambda layout, machines: start(layout, machines, _progress(view)))


@lab_app.command(epilog=examples("cpkit lab pause cp1"))
def pause(nodes: NodesArgument) -> None:
    """Freeze all processes of machines: they keep their connections and answer nothing."""
    from cpkit.lab.faults import pause

    _on_nodes(nodes, "frozen", pause)


@lab_app.command(epilog=examples("cpkit lab unpause cp1"))
def unpause(nodes: NodesArgument) -> None:
    """Unfreeze machines."""
    from cpkit.lab.faults import unpause

    _on_nodes(nodes, "unfrozen", unpause)


@lab_app.command(epilog=examples("cpkit lab partition cp1", "cpkit lab partition cp1 --from cp2 --from lb1 --one-way"))
def partition(
    node: Annotated[str, typer.Argument(metavar="NODE", help="NODE, or LAB/NODE.")],
    *,
    others: Annotated[
        list[str] | None, typer.Option("--from", metavar="NODE", help="Only from this node; may be repeated.")
    ] = None,
    one_way: Annotated[bool, typer.Option("--one-way", help="Drop only what NODE sends.")] = False,
) -> None:
    """Cut a machine off from the others until `cpkit lab heal` or a restart; SSH from this host still works."""
    from cpkit.lab.faults import partition
    from cpkit.lab.layout import find_node

    layout, machine = find_node(node)
    named = [layout.machine(other.removeprefix(f"{layout.name}/")) for other in others or ()]
    chosen = named or [other for other in layout.machines if other != machine]
    partition(layout, machine, chosen, one_way=one_way)
    how = "no longer reaches" if one_way else "is cut off from"
    echo(f"{_node_name(layout, machine)} {how} {', '.join(other.name for other in chosen)}.")


@lab_app.command(epilog=examples("cpkit lab heal", "cpkit lab heal t1"))
def heal(name: NameArgument = "lab") -> None:
    """Remove all partitions in a lab."""
    from cpkit.lab.faults import heal
    from cpkit.lab.layout import known_layout

    healed = heal(known_layout(name))
    echo(f"Healed: {', '.join(healed)}." if healed else "Nothing was cut off.")


def _progress(view: "TextView | JsonView") -> "Callable[[str], None]":
    """Follow the work on one line of a terminal, or in lines elsewhere."""
    return view.status if sys.stderr.isatty() else view.say


def _on_nodes(nodes: list[str], done: str, work: "Callable[[Layout, list[Machine]], None]") -> None:
    """Group nodes by lab, and work on each group."""
    from cpkit.lab.layout import find_node

    grouped: dict[Layout, list[Machine]] = {}
    for layout, machine in map(find_node, dict.fromkeys(nodes)):
        grouped.setdefault(layout, []).append(machine)
    for layout, machines in grouped.items():
        work(layout, machines)
        echo(f"{', '.join(_node_name(layout, machine) for machine in machines)}: {done}.")


def _node_name(layout: "Layout", machine: "Machine") -> str:
    return machine.name if layout.name == "lab" else f"{layout.name}/{machine.name}"


def _print_lab(lab: "Lab") -> None:
    echo(f"{lab.layout.name}  {lab.layout.network}  endpoint {lab.layout.vip}:6443", bold=True)
    for machine in lab.layout.machines:
        role, state = machine.role.replace("_", " "), lab.states[machine.name]
        echo(f"{machine.name:5} {role:14} {machine.address:14} ", nl=False)
        echo(state, nl=False, fg="green" if state == "running" else "red")
        killed = lab.killed.get(machine.name)
        echo(f", out of memory: {killed} {'process' if killed == 1 else 'processes'} ended" if killed else "", fg="red")


def _lab_json(lab: "Lab") -> dict[str, Any]:
    from cpkit.lab.layout import inventory_dir

    return {
        "lab": lab.layout.name,
        "network": str(lab.layout.network),
        "endpoint": f"{lab.layout.vip}:6443",
        "like": lab.layout.like,
        "inventory": str(inventory_dir(lab.layout.name)),
        "nodes": [
            {
                "name": each.name,
                "role": each.role,
                "address": each.address,
                "state": lab.states[each.name],
                "out_of_memory": lab.killed.get(each.name, 0),
            }
            for each in lab.layout.machines
        ],
    }


artifacts_app = new_app("Fetch, verify and export the binaries of Kubernetes and etcd.")


Arch = Literal["amd64", "arm64"]
Only = Literal["kubernetes", "etcd"]
VersionsOption = Annotated[
    list[str], typer.Option("--version", help="Kubernetes version, as 1.36.3 or 1.36; may be repeated.")
]
EtcdVersionOption = Annotated[
    str, typer.Option("--etcd-version", help="etcd version.  [default: the one for the Kubernetes minor]")
]
SourceOption = Annotated[
    str,
    typer.Option("--source", help="auto, or the URL, directory or tar of a mirror or an exported bundle."),
]
ArchOption = Annotated[
    Arch | None, typer.Option("--arch", help="Architecture of the nodes.  [default: this machine's]")
]
OnlyOption = Annotated[Only | None, typer.Option("--only", help="Only Kubernetes, or only etcd.")]


@artifacts_app.command(
    epilog=examples("cpkit artifacts fetch --version 1.36.3", "cpkit artifacts fetch --source /mnt/usb/cpkit.tar")
)
def fetch(
    version: VersionsOption = [],  # noqa: B006 - typer copies it
    etcd_version: EtcdVersionOption = "",
    source: SourceOption = "auto",
    arch: ArchOption = None,
    only: OnlyOption = None,
) -> None:
    """Download binaries into the cache and verify their checksums.

    They come from the release site, or are built from Go modules where it is unreachable. Downloads resume.
    """
    for entry in _fetch(version, etcd_version, source, arch, only):
        echo(f"{entry.target}: {len(entry.binaries)} binaries, {_size(entry.size)}, in {entry.directory}")


@artifacts_app.command("list", epilog=examples("cpkit artifacts list -o json"))
def list_(output: OutputOption = "table") -> None:
    """List the cached binaries and where they came from."""
    from cpkit.binaries.cache import Cache

    cache = Cache.default()
    entries = [entry for target in cache.targets() if (entry := cache.read(target))]
    if output == "json":
        echo(json.dumps([_entry_json(entry) for entry in entries], indent=2))
    elif not entries:
        echo("The cache is empty. Fill it with `cpkit artifacts fetch`.")
    for entry in entries if output == "table" else ():
        origin = f"built with {entry.origin.build['go']}" if entry.origin.build else f"from {entry.origin.place}"
        echo(str(entry.target), bold=True, nl=False)
        echo(f"  {_size(entry.size)}, {origin}, {entry.fetched.astimezone():%Y-%m-%d %H:%M}")
        for binary in entry.binaries:
            echo(f"  {binary.path}")


@artifacts_app.command(epilog=examples("cpkit artifacts verify", "cpkit artifacts verify --drop"))
def verify(
    output: OutputOption = "table",
    drop: Annotated[bool, typer.Option("--drop", help="Remove damaged binaries from the cache.")] = False,
) -> None:
    """Verify the checksums of all cached binaries; exit code 3 if one is damaged."""
    from cpkit.binaries.cache import Cache

    cache = Cache.default()
    found = {target: cache.verify(target) for target in cache.targets()}
    if output == "json":
        echo(json.dumps([_target_json(target) | {"problems": each} for target, each in found.items()], indent=2))
    else:
        for target, problems in found.items():
            echo(f"{target}: {'; '.join(problems) or 'OK'}")
    damaged = [target for target, problems in found.items() if problems]
    for target in damaged if drop else ():
        cache.drop(target)
        echo(f"{target}: removed; fetch it again with `cpkit artifacts fetch`", err=True)
    if damaged:
        if not drop:
            echo("Remove damaged binaries with --drop, then fetch them again.", err=True)
        raise typer.Exit(Exit.REFUSED)


@artifacts_app.command(epilog=examples("cpkit artifacts export --version 1.36.3 --version 1.37.2 cpkit-bundle.tar.xz"))
def export(
    destination: Annotated[Path, typer.Argument(metavar="FILE_OR_DIR", help="A directory, .tar, .tar.gz or .tar.xz.")],
    version: VersionsOption = [],  # noqa: B006 - typer copies it
    etcd_version: EtcdVersionOption = "",
    source: SourceOption = "auto",
    arch: ArchOption = None,
    only: OnlyOption = None,
) -> None:
    """Write a bundle for machines without internet access; fetch what the cache lacks."""
    from cpkit.binaries.fetch import export

    entries = _fetch(version, etcd_version, source, arch, only)
    with run_view() as view:
        export(entries, destination, view)
    echo(f"Exported {', '.join(str(entry.target) for entry in entries)} to {destination}")
    echo(f"On the other machine: cpkit artifacts fetch --source {destination.name}")


def _fetch(versions: list[str], etcd_version: str, source: str, arch: Arch | None, only: Only | None) -> "list[Entry]":
    from cpkit.binaries.fetch import cluster_targets, fetch
    from cpkit.versions import Version, version_table

    table = version_table()
    targets: list[Target] = []
    for text in versions or [""]:
        if etcd_version and text.count(".") == 2:  # both as they run, which drills of adopted clusters need
            targets += cluster_targets(Version.parse(text), Version.parse(etcd_version), arch or "")
            continue
        kubernetes = table.meant(text)
        row = table.minor(kubernetes)
        etcd = Version.parse(etcd_version) if etcd_version else row.etcd
        if only != "etcd" and etcd < row.etcd_floor:
            raise UsageError(f"etcd {etcd} is older than {row.etcd_floor}, the oldest for Kubernetes {row.kubernetes}")
        targets += cluster_targets(kubernetes, etcd, arch or "")
    wanted = [target for target in dict.fromkeys(targets) if only is None or target.product.name == only]
    with run_view() as view:
        return [fetch(target, source=source, progress=view) for target in wanted]


def _target_json(target: "Target") -> dict[str, Any]:
    return {"product": target.product.name, "version": str(target.version), "arch": target.arch}


def _entry_json(entry: "Entry") -> dict[str, Any]:
    return _target_json(entry.target) | {
        "fetched": entry.fetched.isoformat(timespec="seconds"),
        "origin": {"kind": entry.origin.kind, "place": entry.origin.place, "build": entry.origin.build},
        "binaries": [{"name": each.name, "sha256": each.sha256, "size": each.size} for each in entry.binaries],
        "directory": str(entry.directory),
    }


def _size(count: int) -> str:
    return f"{count / 1e6:.1f} MB"
