"""Find a cluster that kubeadm or kubespray has made, and write an inventory for it; no machine is changed."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from cpkit.change.refusals import Refusal
from cpkit.errors import UsageError, require_known
from cpkit.inventory.template import InitRequest, Machines, create_inventory, draft_inventory, require_free
from cpkit.inventory.validators import API_PORT
from cpkit.layout.kubeadm import KUBEADM
from cpkit.operations.adopt import refusals
from cpkit.operations.adopt.refusals import refuse
from cpkit.operations.adopt.settings import Settings, endpoint_of, settings_of
from cpkit.pki.certificates import certificate_from_pem
from cpkit.snapshot.adoption import (
    FoundCluster,
    FoundNode,
    Machine,
    Undone,
    read_control_plane,
    read_control_plane_node,
    undone_by_upgrade,
)
from cpkit.text import join
from cpkit.versions import Version, version_table

Progress = Callable[[str], None]
DAY = 86400.0
SOON_DAYS = 90
UNKNOWN = "0.0.0.0"  # noqa: S104 - no address is needed to begin, as SSH may know the machine by any name


@dataclass(frozen=True)
class AdoptRequest:
    """What `cpkit adopt` was asked for."""

    target: str  # a name under ./inventories, or a directory
    hosts: Machines  # the first is asked for all others; these may be reached at other addresses than their Nodes'
    user: str = ""
    key: str = ""
    ssh_args: str = ""
    sudo_password: str = field(default="", repr=False)
    dry_run: bool = False


@dataclass(frozen=True)
class Adoption:
    """A cluster that was found, and what its inventory says."""

    inventory: InitRequest
    machines: Mapping[str, Machine]  # of the control plane
    settings: Settings
    undone: tuple[Undone, ...]
    notes: tuple[str, ...]
    directory: Path | None  # where the inventory is; None after a dry run


def adopt(request: AdoptRequest, progress: Progress = lambda _: None) -> Adoption:
    """Read the cluster of the host that is named, and write its inventory unless something forbids it."""
    (name, address), *_ = request.hosts
    connection = {"cluster_layout": KUBEADM.name, "ansible_ssh_common_args": request.ssh_args}
    draft = InitRequest(
        request.target,
        control_plane=((name, address),),
        load_balancers=(),
        endpoint=UNKNOWN,
        user=request.user,
        key=request.key,
        inside={name: UNKNOWN},
        found=connection,
    )
    require_free(draft)
    (node,) = draft_inventory(draft).with_sudo_password(request.sudo_password).control_plane
    progress(f"reading {name}")
    first = read_control_plane_node(node, whole=True)
    refuse([*refusals.refuse_machine(name, first)])
    cluster, rows = first.cluster or FoundCluster(()), first.member.members
    external = refusals.external_members(first, cluster)
    unmatched = () if external else refusals.refuse_unmatched(cluster, rows)
    endpoint = endpoint_of(first, cluster)
    refuse(
        [*unmatched, *refusals.refuse_addresses(cluster, _services(first), rows), *refusals.refuse_endpoint(endpoint)]
    )
    _require_name(name, first, cluster)
    labelled = [each for each in cluster.nodes if each.control_plane or each.name == name]
    nodes = {each.name: each for each in (labelled if external else refusals.control_plane_of(cluster, rows))}
    require_known((host for host, _ in request.hosts), nodes, "a control-plane node")
    reached = {each.name: each.address for each in nodes.values()} | dict(request.hosts)
    others = [
        replace(node, name=each.name, address=each.address, ssh=replace(node.ssh, host=reached[each.name]))
        for each in nodes.values()
        if each.name != name
    ]
    progress(f"reading {join(each.name for each in others) or 'its settings'}")
    machines = {name: first} | read_control_plane(others)
    refuse([each for other in machines for each in _refuse(other, machines[other], nodes[other], cluster, first)])

    settings = settings_of(machines, cluster)
    inside = {other: nodes[other].address for other in nodes if reached[other] != nodes[other].address}
    inventory = replace(
        draft,
        control_plane=tuple((other, reached[other]) for other in nodes),
        workers=tuple((each.name, each.address) for each in cluster.nodes if each.name not in nodes and _linux(each)),
        endpoint=endpoint,
        inside=inside,
        found={**connection, **settings.values},
    )
    undone, notes = undone_by_upgrade(machines), tuple(notes_on(machines, cluster, inventory, time.time()))
    if request.dry_run:
        draft_inventory(inventory)  # an inventory that would not be valid is refused now, too
    directory = None if request.dry_run else create_inventory(inventory)
    return Adoption(inventory, machines, settings, undone, notes, directory)


def _services(machine: Machine) -> str:
    server = machine.process("kube-apiserver")
    return server.flag("service-cluster-ip-range") if server else ""


def _require_name(name: str, machine: Machine, cluster: FoundCluster) -> None:
    """Inventories, certificates and kubelets go by the names of Nodes."""
    found = [node.name for node in cluster.nodes if machine.address in node.addresses]
    if name not in found:
        hint = f"Nothing was written. If you mean that one: --host {join(found)}=ADDRESS"
        raise UsageError(
            f"the machine that SSH reaches is the Node {join(found) or '(none)'}, and not {name}", hint=hint
        )


def _refuse(name: str, machine: Machine, node: FoundNode, cluster: FoundCluster, first: Machine) -> Iterator[Refusal]:
    found = [*refusals.refuse_machine(name, machine)]
    if not refusals.external_members(first, cluster):
        found += refusals.refuse_external_etcd(name, machine, cluster)
    yield from found or refusals.refuse_stranger(name, machine, node.addresses, first)


def _linux(node: FoundNode) -> bool:
    return node.system == "linux"


def notes_on(
    machines: Mapping[str, Machine], cluster: FoundCluster, inventory: InitRequest, now: float
) -> Iterator[str]:
    """What somebody who looks after the cluster should know."""
    external = inventory.found.get("cluster_external_etcd")
    if external:
        yield "etcd is external: cpkit asks it and backs it up, but does not restore, renew or upgrade it"
    yield from _notes_on_etcd(machines, len(external or machines))
    host = inventory.endpoint.partition(":")[0]
    if owner := next((node.name for node in cluster.nodes if host in {node.name, *node.addresses}), ""):
        yield f"the endpoint {host} is {owner} itself: without that machine, clients do not reach the API"
    servers = [server for machine in machines.values() if (server := machine.process("kube-apiserver"))]
    if len(ports := {each.flag("secure-port", str(API_PORT)) for each in servers}) > 1:
        yield f"API servers listen on different ports, {join(sorted(ports))}: cpkit health takes some for down"
    if len(versions := {machine.version for machine in machines.values()}) > 1:
        yield f"the API servers have different versions, {join(sorted(versions))}: finish kubeadm's upgrade"
    if missing := sorted({path for machine in machines.values() for path in machine.missing_keys}):
        yield f"no key of a CA on every node: {join(missing)}"
    for name, machine in machines.items():
        if machine.difference.error:
            yield f"what kubeadm's next upgrade would undo on {name} is unknown: {machine.difference.error}"
        certificate = certificate_from_pem(machine.certificate)
        left = (certificate.not_valid_after_utc.timestamp() - now) / DAY if certificate else SOON_DAYS
        if left < SOON_DAYS:
            how = machine.layout.unsupported.get("rotate-certs", "cpkit rotate-certs")
            yield f"certificates of {name} expire in {max(left, 0):.0f} days: renew them with {how}"
    yield from _notes_on_other_tools(machines, cluster)
    if others := [node.name for node in cluster.nodes if not _linux(node)]:
        yield f"not in the inventory, as cpkit reads only Linux: {join(others)}"


def _notes_on_other_tools(machines: Mapping[str, Machine], cluster: FoundCluster) -> Iterator[str]:
    for name, machine in machines.items():
        for path in machine.duplicate_manifests:
            yield f"{path} on {name} duplicates a static Pod: move it elsewhere before a restore or an upgrade"
        if machine.renewers:
            yield f"something else renews certificates on {name} as well: {join(machine.renewers)}"
    for tool in {machine.layout.name for machine in machines.values() if machine.layout.read_only}:
        yield f"{tool} runs this cluster: cpkit reads it and takes backups, and leaves all changes to {tool}"
    if cluster.managers:
        yield f"{join(cluster.managers)} acts on the same nodes: pause it before cpkit changes them"


def _notes_on_etcd(machines: Mapping[str, Machine], count: int) -> Iterator[str]:
    if any(map(refusals.keeps_events_apart, machines.values())):
        yield "a second etcd has the Events: it is in no backup, and cpkit health does not ask it"
    if count % 2 == 0:
        yield f"etcd has {count} members, which tolerate no more failures than {count - 1}"
    if len({frozenset(machine.member.members) for machine in machines.values()}) > 1:
        yield "etcd's members disagree on who is a member: see cpkit etcd members"
    floor = max(row.etcd_floor for row in version_table().minors.values())
    if old := _below(floor, (machine.member.version for machine in machines.values())):
        yield f"etcd {old} is older than {floor}, which an upgrade to etcd 3.7 needs"


def _below(floor: Version, versions: Iterable[str]) -> str:
    found: list[Any] = [each for text in versions if (each := Version.parse(text)) < floor]
    return str(min(found)) if found else ""
