"""Read a running cluster that cpkit did not install: its hosts, Node objects, and etcd members."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from cpkit.errors import CpkitError
from cpkit.etcd.client import MemberRow
from cpkit.inventory.cluster import ExternalMember, Node
from cpkit.inventory.validators import is_member_url
from cpkit.layout.kubeadm import KUBEADM
from cpkit.layout.kubespray import KUBESPRAY
from cpkit.layout.model import Layout
from cpkit.layout.paths import PKI
from cpkit.snapshot.agent.adoption import read_installation
from cpkit.snapshot.drift import Difference, KubeadmConfig, Rewrite, compare, render_files
from cpkit.snapshot.etcd import open_member
from cpkit.snapshot.manifests import read_manifests
from cpkit.snapshot.remote import run_agent
from cpkit.ssh import connect, fan_out, first_answer

READ_TIMEOUT = 60.0  # seconds
CALL_TIMEOUT = 5.0


@dataclass(frozen=True)
class Process:
    """A running Kubernetes component."""

    pid: int
    arguments: tuple[str, ...]
    settings: Mapping[str, str] = field(default_factory=dict)  # etcd's environment variables
    proxies: tuple[str, ...] = ()  # names of the proxy variables in its environment
    pod: bool = False  # whether a kubelet started it

    @cached_property
    def flags(self) -> dict[str, tuple[str, ...]]:
        """The values of each flag, since most can be repeated. Flags take precedence over etcd's environment."""
        flags: dict[str, tuple[str, ...]] = {}
        for argument in self.arguments:
            name, equals, value = argument.lstrip("-").partition("=")
            flags[name] = (*flags.get(name, ()), value if equals else "true")
        environment = {
            name.removeprefix("ETCD_").lower().replace("_", "-"): value for name, value in self.settings.items()
        }
        return {name: (value,) for name, value in environment.items()} | flags

    def flag(self, name: str, default: str = "") -> str:
        """Return a flag's last value, which is the one that takes effect."""
        return self.flags.get(name, (default,))[-1]


@dataclass(frozen=True)
class FoundNode:
    """A Node object."""

    name: str
    addresses: tuple[str, ...]  # of type InternalIP
    control_plane: bool
    system: str = "linux"

    @property
    def address(self) -> str:
        """The node's primary address, which is the first one in a dual-stack cluster."""
        return next(iter(self.addresses), "")


@dataclass(frozen=True)
class FoundCluster:
    """Cluster-wide facts from the API."""

    nodes: tuple[FoundNode, ...]
    kubeadm: str = ""  # its ClusterConfiguration
    kube_proxy: str = ""  # its configuration; empty if kubeadm did not install it
    dns: str = ""  # the DNS Service's cluster IP
    managers: tuple[str, ...] = ()  # workloads that drain, restart or upgrade nodes


@dataclass(frozen=True)
class Member:
    """A node's etcd member, and its view of the member list."""

    cluster: str = ""
    version: str = ""
    members: tuple[MemberRow, ...] = ()
    error: str = ""


@dataclass(frozen=True)
class Machine:
    """How Kubernetes runs on a host, as the agent's `read_installation` reports it."""

    tool: str  # an all-in-one distribution such as k3s, if there is one
    installed_by_cpkit: bool
    host_etcd: bool  # whether Kubespray's etcd service is configured
    processes: Mapping[str, tuple[Process, ...]]
    kubelet: str  # its configuration
    endpoint: str  # the server in admin.conf
    authority: str  # PEM
    certificate: str  # of the API server
    pki: str = PKI  # with symlinks resolved
    missing_keys: tuple[str, ...] = ()
    renewers: tuple[str, ...] = ()  # units, cron jobs, and scripts that run `kubeadm certs renew`
    audit_policy: str = ""
    version: str = ""
    api_error: str = ""
    cluster: FoundCluster | None = None
    config: KubeadmConfig | None = None
    data_dir: str = ""  # etcd's, on the host, if it runs as a static Pod
    duplicate_manifests: tuple[str, ...] = ()
    difference: Difference = Difference(error="not queried")  # noqa: RUF009 - frozen
    member: Member = Member(error="not queried")

    def process(self, name: str) -> Process | None:
        """Return a component's process. If several etcds run, return the one that the API server uses."""
        running = self.processes.get(name, ())
        if name == "etcd" and (server := self.process("kube-apiserver")):
            ports = set(re.findall(r":(\d+)", server.flag("etcd-servers")))
            running = tuple(
                etcd for etcd in running if ports & set(re.findall(r":(\d+)", etcd.flag("listen-client-urls")))
            )
        return running[0] if running else None

    @property
    def etcd_servers(self) -> list[str]:
        """The etcd URLs that the API server uses."""
        server = self.process("kube-apiserver")
        return server.flag("etcd-servers").split(",") if server else []

    @property
    def layout(self) -> Layout:
        """The node's layout. Kubespray is recognized by its etcd service or its certificate directory."""
        return KUBESPRAY if self.host_etcd or self.pki == KUBESPRAY.pki_directory else KUBEADM

    @property
    def address(self) -> str:
        """The API server's advertise address."""
        server = self.process("kube-apiserver")
        return server.flag("advertise-address") if server else ""


def read_control_plane_node(node: Node, *, whole: bool = False) -> Machine:
    """Read one host. With `whole`, also read cluster-wide facts from its API server."""
    with connect(node) as connection:
        machine = run_agent(connection, partial(read_installation, whole=whole), Machine, timeout=READ_TIMEOUT)
        if machine.config:
            manifests = read_manifests(connection, timeout=READ_TIMEOUT)
            rendering = render_files(connection, machine.config, Rewrite(), manifests.text("kube-apiserver"))
            machine = replace(
                machine,
                data_dir=manifests.etcd.data_dir,
                duplicate_manifests=tuple(manifests.duplicates),
                difference=compare(rendering, machine.config),
            )
    etcd = machine.process("etcd")
    external = [ExternalMember(url, url, (node,)) for url in machine.etcd_servers if is_member_url(url)]
    candidates: Sequence[Node | ExternalMember] = [node] if etcd and (etcd.pod or machine.host_etcd) else external
    try:
        return replace(machine, member=first_answer(candidates, _read_member)) if candidates else machine
    except CpkitError as error:
        return replace(machine, member=Member(error=error.message))


def read_kubeadm_config(nodes: Sequence[Node]) -> KubeadmConfig:
    """Read kubeadm's ConfigMaps through the first of these control-plane nodes whose API server responds."""

    def read(node: Node) -> KubeadmConfig:
        with connect(node) as connection:
            machine = run_agent(connection, partial(read_installation, whole=False), Machine, timeout=READ_TIMEOUT)
        if not machine.config:
            reason = machine.api_error or "kube-apiserver is not running"
            raise CpkitError(f"cannot read kubeadm's ConfigMaps: {reason}", node=node.name)
        return machine.config

    return first_answer(nodes, read)


def _read_member(member: Node | ExternalMember) -> Member:
    with open_member(member, timeout=CALL_TIMEOUT) as client:
        status = client.status()
        return Member(status.cluster, status.version, client.members(linearizable=False))


def read_control_plane(nodes: Sequence[Node]) -> dict[str, Machine]:
    """Read several hosts concurrently. If any cannot be read, raise the first error."""
    results = fan_out(nodes, read_control_plane_node, deadline=READ_TIMEOUT + 5)
    for result in results.values():
        if isinstance(result, CpkitError):
            raise result
    return {name: result for name, result in results.items() if isinstance(result, Machine)}


@dataclass(frozen=True)
class Undone:
    """What kubeadm's next upgrade would change in a manifest or in the kubelet's configuration."""

    manifest: str
    nodes: tuple[str, ...]
    lines: tuple[str, ...]


def undone_by_upgrade(machines: Mapping[str, Machine]) -> tuple[Undone, ...]:
    """List the changes that kubeadm's next upgrade would make, each with the nodes that it affects."""
    return undone_in({name: machine.difference for name, machine in machines.items()})


def undone_in(differences: Mapping[str, Difference]) -> tuple[Undone, ...]:
    """Split the nodes' differences by file, and group nodes with identical differences."""
    nodes: dict[tuple[str, str], list[str]] = {}
    for name, difference in differences.items():
        _, *parts = re.split(r"^--- (/\S+)\n\+{3} .*\n", difference.text, flags=re.MULTILINE)
        for path, changes in zip(parts[::2], parts[1::2], strict=True):
            nodes.setdefault((path, changes), []).append(name)
    return tuple(
        Undone(path, tuple(names), tuple(line for line in changes.splitlines() if line.startswith(("-", "+"))))
        for (path, changes), names in nodes.items()
    )
