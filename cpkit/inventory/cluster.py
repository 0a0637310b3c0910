"""A cluster and its nodes, as the inventory describes them."""

from dataclasses import dataclass, field, replace
from pathlib import Path

from cpkit.inventory.spec import ClusterSpec, Role
from cpkit.inventory.validators import API_PORT
from cpkit.layout.model import Layout
from cpkit.layout.network import Network, host_port


@dataclass(frozen=True)
class SshTarget:
    """How to connect to a node, according to Ansible's connection variables."""

    host: str
    port: int = 22
    user: str = "root"
    key_file: Path | None = None
    proxy_jump: str = ""  # [user@]host[:port], as OpenSSH's ProxyJump
    options: tuple[str, ...] = ()  # ssh arguments; flags and their values are separate items
    become: bool = True
    become_password: str = field(default="", repr=False)


@dataclass(frozen=True)
class Node:
    """One host of the cluster."""

    name: str
    address: str  # the address that other nodes connect to
    role: Role
    ssh: SshTarget


@dataclass(frozen=True)
class ExternalMember:
    """An etcd member on a host that cpkit does not log in to. cpkit connects to it as the API servers do."""

    name: str
    url: str
    through: tuple[Node, ...]  # control-plane nodes to connect through; the first reachable one is used


@dataclass(frozen=True)
class Endpoint:
    """The address that all API clients use."""

    host: str
    port: int = 6443

    def __str__(self) -> str:
        return host_port(self.host, self.port)


@dataclass(frozen=True)
class Cluster:
    """A cluster's variables and nodes. The order of the nodes has no meaning."""

    inventory: Path  # the hosts file, which Ansible also receives; group_vars is next to it
    spec: ClusterSpec
    control_plane: tuple[Node, ...]
    load_balancers: tuple[Node, ...]
    endpoint: Endpoint
    workers: tuple[Node, ...] = ()
    vault_ids: tuple[str, ...] = ()  # Ansible Vault password files, as LABEL@FILE
    left_out: tuple[str, ...] = ()  # inventory hosts that are in none of the cluster's groups
    sudo_password: str = field(default="", repr=False)  # for nodes that have none in the inventory

    @property
    def name(self) -> str:
        """The cluster's name."""
        return self.spec.cluster_name

    @property
    def layout(self) -> Layout:
        return self.spec.layout

    @property
    def network(self) -> Network:
        return self.spec.network

    @property
    def nodes(self) -> tuple[Node, ...]:
        """All hosts, control plane first."""
        return self.control_plane + self.load_balancers + self.workers

    @property
    def external_members(self) -> tuple[ExternalMember, ...]:
        """The members of an external etcd; empty if etcd runs on the control-plane nodes."""
        return tuple(ExternalMember(*member, self.control_plane) for member in self.spec.cluster_external_etcd.items())

    @property
    def members(self) -> dict[str, Node | ExternalMember]:
        """The etcd members by name, whether external or not."""
        return {member.name: member for member in self.external_members or self.control_plane}

    @property
    def service_address(self) -> str:
        """The cluster IP of the `kubernetes` Service: the first address of the Service CIDR."""
        return str(self.spec.cluster_service_cidr[1])

    @property
    def api_port(self) -> int:
        """The port of the API servers. Only adopted clusters can change it."""
        return int(self.spec.kube_apiserver_extra_args.get("secure-port") or API_PORT)

    @property
    def dns_address(self) -> str:
        """The cluster IP of the DNS Service: the tenth address of the Service CIDR, as with kubeadm."""
        return str(self.spec.cluster_service_cidr[10])

    def with_sudo_password(self, password: str) -> "Cluster":
        """Return a copy that uses this sudo password on every node that has none in the inventory."""

        def with_password(node: Node) -> Node:
            return replace(node, ssh=replace(node.ssh, become_password=node.ssh.become_password or password))

        return replace(
            self,
            sudo_password=password,
            control_plane=tuple(map(with_password, self.control_plane)),
            load_balancers=tuple(map(with_password, self.load_balancers)),
            workers=tuple(map(with_password, self.workers)),
        )
