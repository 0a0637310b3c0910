"""Inspect a kubeadm or Kubespray cluster, and write an inventory for it. No host is changed."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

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
UNKNOWN = "0.0.0.0"  # noqa: S104 - a placeholder, because the first host may be only an SSH alias


@dataclass(frozen=True)
class AdoptRequest:
    """The options of `cpkit adopt`."""

    target: str  # a name under ./inventories, or a directory
    hosts: Machines  # cpkit discovers the cluster from the first; the others override the SSH addresses of nodes
    user: str = ""
    key: str = ""
    ssh_args: str = ""
    sudo_password: str = field(default="", repr=False)
    dry_run: bool = False


@dataclass(frozen=True)
class Adoption:
    """An inspected cluster and its inventory."""

    inventory: InitRequest
    machines: Mapping[str, Machine]  # the control-plane nodes
    settings: Settings
    undone: tuple[Undone, ...]
    notes: tuple[str, ...]
    directory: Path | None  # where the inventory was written; None after a dry run


def adopt(request: AdoptRequest, progress: Progress = lambda _: None) -> Adoption:
    """Inspect the cluster that the first host belongs to, and write its inventory unless it cannot be adopted."""
    (name, address), *_ = request.hosts
    connection = {"cluster_layout": KUBEADM.name, "ansible_ssh_common_args": request.ssh_args}
    draft = InitRequest(
        request.target,
        control_plane=((name, address),),
        load_balancers=(),
        endpoint=UNKNOWN,
        user=request.user,
        key=request.key,
        node_addresses={name: UNKNOWN},
        adopted=connection,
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
    labeled = [peer for peer in cluster.nodes if peer.control_plane or peer.name == name]
    nodes = {peer.name: peer for peer in (labeled if external else refusals.control_plane_of(cluster, rows))}
    require_known((host for host, _ in request.hosts), nodes, "a control-plane node")
    ssh_hosts = {peer.name: peer.address for peer in nodes.values()} | dict(request.hosts)
    others = [
        replace(node, name=peer.name, address=peer.address, ssh=replace(node.ssh, host=ssh_hosts[peer.name]))
        for peer in nodes.values()
        if peer.name != name
    ]
    progress(f"reading {join(peer.name for peer in others) or 'the cluster settings'}")
    machines = {name: first} | read_control_plane(others)
    refuse([why for other in machines for why in _refuse(other, machines[other], nodes[other], cluster, first)])

    settings = settings_of(machines, cluster)
    inside = {other: nodes[other].address for other in nodes if ssh_hosts[other] != nodes[other].address}
    inventory = replace(
        draft,
        control_plane=tuple((other, ssh_hosts[other]) for other in nodes),
        workers=tuple((peer.name, peer.address) for peer in cluster.nodes if peer.name not in nodes and _linux(peer)),
        endpoint=endpoint,
        node_addresses=inside,
        adopted={**connection, **settings.values},
    )
    undone, notes = undone_by_upgrade(machines), tuple(notes_on(machines, cluster, inventory, time.time()))
    if request.dry_run:
        draft_inventory(inventory)  # a dry run also rejects an invalid inventory
    directory = None if request.dry_run else create_inventory(inventory)
    return Adoption(inventory, machines, settings, undone, notes, directory)


def _services(machine: Machine) -> str:
    server = machine.process("kube-apiserver")
    return server.flag("service-cluster-ip-range") if server else ""


def _require_name(name: str, machine: Machine, cluster: FoundCluster) -> None:
    """Require the host's name to be its node name, which inventories, certificates, and kubelets all use."""
    actual = [node.name for node in cluster.nodes if machine.address in node.addresses]
    if name not in actual:
        hint = f"Nothing was written. To use that node, pass --host {join(actual)}=ADDRESS"
        raise UsageError(f"the host reached over SSH is node {join(actual) or '(none)'}, not {name}", hint=hint)


def _refuse(name: str, machine: Machine, node: FoundNode, cluster: FoundCluster, first: Machine) -> Iterator[Refusal]:
    problems = [*refusals.refuse_machine(name, machine)]
    if not refusals.external_members(first, cluster):
        problems += refusals.refuse_external_etcd(name, machine, cluster)
    yield from problems or refusals.refuse_stranger(name, machine, node.addresses, first)


def _linux(node: FoundNode) -> bool:
    return node.system == "linux"


def notes_on(
    machines: Mapping[str, Machine], cluster: FoundCluster, inventory: InitRequest, now: float
) -> Iterator[str]:
    """Yield what the cluster's administrator should know about the adoption."""
    external = inventory.adopted.get("cluster_external_etcd")
    if external:
        yield "etcd is external: cpkit checks and backs it up, but does not restore, upgrade, or renew certificates"
    yield from _notes_on_etcd(machines, len(external or machines))
    host = inventory.endpoint.partition(":")[0]
    if owner := next((node.name for node in cluster.nodes if host in {node.name, *node.addresses}), ""):
        yield f"the endpoint {host} is node {owner} itself: if that node is down, clients cannot reach the API"
    servers = [server for machine in machines.values() if (server := machine.process("kube-apiserver"))]
    if len(ports := {process.flag("secure-port", str(API_PORT)) for process in servers}) > 1:
        yield f"API servers listen on different ports ({join(sorted(ports))}): cpkit health will report some as down"
    if len(versions := {machine.version for machine in machines.values()}) > 1:
        yield f"the API servers run different versions ({join(sorted(versions))}): finish the upgrade with kubeadm"
    if missing := sorted({path for machine in machines.values() for path in machine.missing_keys}):
        yield f"CA keys are missing on at least one node: {join(missing)}"
    for name, machine in machines.items():
        if machine.difference.error:
            yield f"cannot determine what kubeadm's next upgrade would undo on {name}: {machine.difference.error}"
        certificate = certificate_from_pem(machine.certificate)
        left = (certificate.not_valid_after_utc.timestamp() - now) / DAY if certificate else SOON_DAYS
        if left < SOON_DAYS:
            how = machine.layout.unsupported.get("rotate-certs", "cpkit rotate-certs")
            yield f"certificates on {name} expire in {max(left, 0):.0f} days: renew them with {how}"
    yield from _notes_on_other_tools(machines, cluster)
    if others := [node.name for node in cluster.nodes if not _linux(node)]:
        yield f"not in the inventory, because cpkit supports only Linux nodes: {join(others)}"


def _notes_on_other_tools(machines: Mapping[str, Machine], cluster: FoundCluster) -> Iterator[str]:
    for name, machine in machines.items():
        for path in machine.duplicate_manifests:
            yield f"{path} on {name} duplicates a static Pod: move it elsewhere before a restore or an upgrade"
        if machine.renewers:
            yield f"another tool also renews certificates on {name}: {join(machine.renewers)}"
    for tool in {machine.layout.name for machine in machines.values() if machine.layout.read_only}:
        yield f"{tool} manages this cluster: cpkit supports health checks and backups, and leaves changes to {tool}"
    if cluster.managers:
        yield f"{join(cluster.managers)} also manages these nodes: pause it before cpkit changes them"


def _notes_on_etcd(machines: Mapping[str, Machine], count: int) -> Iterator[str]:
    if any(map(refusals.keeps_events_apart, machines.values())):
        yield "Events are stored in a second etcd, which cpkit does not back up or check"
    if count % 2 == 0:
        yield f"etcd has {count} members, which tolerate no more failures than {count - 1}"
    if len({frozenset(machine.member.members) for machine in machines.values()}) > 1:
        yield "the etcd members report different member lists: see cpkit etcd members"
    floor = max(row.etcd_floor for row in version_table().minors.values())
    if old := _below(floor, (machine.member.version for machine in machines.values())):
        yield f"etcd {old} is older than {floor}, the minimum for an upgrade to etcd 3.7"


def _below(floor: Version, versions: Iterable[str]) -> str:
    older = [version for version in map(Version.parse, versions) if version < floor]
    return str(min(older)) if older else ""
