"""A cluster and its nodes, as the inventory describes them."""

from dataclasses import dataclass, field, replace
from pathlib import Path

from cpkit.inventory.spec import ClusterSpec, Role
from cpkit.inventory.validators import API_PORT
from cpkit.layout.model import Layout
from cpkit.layout.network import Network, host_port


@dataclass(frozen=True)
class SshTarget:
    """How a node is reached: what Ansible's connection variables say."""

    host: str
    port: int = 22
    user: str = "root"
    key_file: Path | None = None
    proxy_jump: str = ""  # [user@]host[:port], as OpenSSH's ProxyJump
    options: tuple[str, ...] = ()  # of ssh, each flag and each value a word
    become: bool = True
    become_password: str = field(default="", repr=False)


@dataclass(frozen=True)
class Node:
    """One machine of the cluster."""

    name: str
    address: str  # where the other nodes reach it
    role: Role
    ssh: SshTarget


@dataclass(frozen=True)
class ExternalMember:
    """A member of etcd on whose machine cpkit does not log in: it is asked as the API servers ask it."""

    name: str
    url: str
    through: tuple[Node, ...]  # the control-plane nodes; the first that answers is used


@dataclass(frozen=True)
class Endpoint:
    """The address every client of the API uses."""

    host: str
    port: int = 6443

    def __str__(self) -> str:
        return host_port(self.host, self.port)


@dataclass(frozen=True)
class Cluster:
    """The spec and the nodes; the order of nodes has no meaning."""

    inventory: Path  # the hosts file it was read from, and what Ansible is given; group_vars lie beside it
    spec: ClusterSpec
    control_plane: tuple[Node, ...]
    load_balancers: tuple[Node, ...]
    endpoint: Endpoint
    workers: tuple[Node, ...] = ()
    vault_ids: tuple[str, ...] = ()  # where passwords are of what the inventory has encrypted, as LABEL@FILE
    left_out: tuple[str, ...] = ()  # hosts of the inventory that are in no group of a cluster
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
        """Every machine, control plane first."""
        return self.control_plane + self.load_balancers + self.workers

    @property
    def external_members(self) -> tuple[ExternalMember, ...]:
        """The members of etcd, unless each control-plane node runs one."""
        return tuple(ExternalMember(*member, self.control_plane) for member in self.spec.cluster_external_etcd.items())

    @property
    def members(self) -> dict[str, Node | ExternalMember]:
        """The members of etcd by name, wherever they are."""
        return {member.name: member for member in self.external_members or self.control_plane}

    @property
    def service_address(self) -> str:
        """The address of the `kubernetes` Service: the first of the Service network."""
        return str(self.spec.cluster_service_cidr[1])

    @property
    def api_port(self) -> int:
        """Where the API servers listen; only kubeadm's have a choice."""
        return int(self.spec.kube_apiserver_extra_args.get("secure-port") or API_PORT)

    @property
    def dns_address(self) -> str:
        """The address of the cluster's DNS, as kubeadm chooses it: the tenth of the Service network."""
        return str(self.spec.cluster_service_cidr[10])

    def with_sudo_password(self, password: str) -> "Cluster":
        """The cluster with this password for sudo on every node that has none of its own."""

        def give(node: Node) -> Node:
            return replace(node, ssh=replace(node.ssh, become_password=node.ssh.become_password or password))

        return replace(
            self,
            sudo_password=password,
            control_plane=tuple(map(give, self.control_plane)),
            load_balancers=tuple(map(give, self.load_balancers)),
            workers=tuple(map(give, self.workers)),
        )
