"""What was read from a cluster, as frozen values."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface

from cpkit.etcd.client import MemberRow, MemberStatus
from cpkit.inventory.cluster import Cluster, Node
from cpkit.layout.catalog import find_layout, find_network
from cpkit.layout.model import Layout
from cpkit.layout.network import Network, host_port
from cpkit.pki.certificates import Profile
from cpkit.snapshot.agent import services


@dataclass(frozen=True)
class Clock:
    """How far a node's clock is from the operator's, in seconds, give or take `error`."""

    offset: float
    error: float


def clock_offset(node: tuple[float, float], sent: float, back: float) -> Clock:
    """The offset of a clock that showed `node` at some times between `sent` and `back`."""
    low, high = node[1] - back, node[0] - sent
    return Clock(offset=(low + high) / 2, error=(high - low) / 2)


@dataclass(frozen=True)
class Unit:
    """A systemd unit as systemd sees it."""

    state: str  # ActiveState: active, activating, failed, inactive
    sub: str = ""
    loaded: str = "loaded"  # LoadState: not-found when there is no such unit
    restarts: int = 0
    pid: int = 0
    started: float = 0.0  # seconds since the node's boot, so a wrong clock does no harm

    @property
    def running(self) -> bool:
        """Whether its main process is up and past its start."""
        return self.state == "active" and self.sub == "running"


@dataclass(frozen=True)
class Component:
    """A component's version: of the process that runs, and of what the next start would run."""

    running: str = ""
    selected: str = ""
    emulates: str = ""  # the minor that the process behaves like; empty for its own
    would_emulate: str = ""  # the same of the next start
    installed: tuple[str, ...] = ()  # the versions that lie on the node
    before: str = ""  # what was selected before the last upgrade of the node


@dataclass(frozen=True)
class Runtime:
    """Whose containerd a machine has."""

    own: bool = False  # cpkit's
    docker: bool = False  # whether Docker uses it


@dataclass(frozen=True)
class Probe:
    """One HTTPS request; status 0 means that nobody answered."""

    status: int = 0
    seconds: float = 0.0
    failed: tuple[str, ...] = ()  # the named checks that a verbose health path says failed
    error: str = ""
    served: str = ""  # SHA-256 of the certificate the server showed

    @property
    def ok(self) -> bool:
        """Whether the server said yes."""
        return self.status == 200


@dataclass(frozen=True)
class Lease:
    """Who holds an election, and how long ago it was renewed by the reporting node's clock."""

    holder: str
    age: float
    duration: float


@dataclass(frozen=True)
class Key:
    """A key that has no certificate, by a fingerprint that only tells it from others."""

    fingerprint: str
    state: str  # of sa.key: match, mismatch or absent beside sa.pub; present for a key that encrypts


@dataclass(frozen=True)
class Pem:
    """A public certificate file, or the certificate inside a kubeconfig."""

    path: str
    pem: str
    key: str = "absent"  # match, mismatch, absent, unreadable


@dataclass(frozen=True)
class Disk:
    """The file system that holds a path, in bytes."""

    path: str = ""
    free: int = 0
    size: int = 0
    inodes_free: float = 1.0  # as a part of all
    inodes: int = -1  # free ones; -1 where the file system does not count them
    read_only: bool = False
    no_programs: bool = False  # whether none may run from there
    device: int = 0


DRAINED = "cpkit/drained"  # annotates a Node that cpkit has cordoned, as agent.py reads it


@dataclass(frozen=True)
class KubeNode:
    """A Node as the API has it."""

    ready: bool
    reason: str = ""  # why it is not
    pressure: tuple[str, ...] = ()  # DiskPressure, MemoryPressure, PIDPressure, NetworkUnavailable
    version: str = ""  # of its kubelet
    runtime: str = ""
    cordoned: bool = False
    drained: bool = False  # by cpkit, which lets Pods back when it is through
    pod_range: str = ""  # the addresses of its Pods
    announced: bool = False  # whether flannel has told the other nodes where these are
    labelled: bool = False  # as one of the control plane


@dataclass(frozen=True)
class Server:
    """A server of the balancer's backend, as the balancer sees it."""

    status: str  # UP, DOWN, DRAIN, MAINT …
    check: str = ""  # why, in the balancer's own word


@dataclass(frozen=True)
class Rotation:
    """How far authorities are being replaced on a node; all by fingerprint, `old` and `new` by the authority's name."""

    tokens: tuple[str, ...] = ()  # public keys that verify tokens; what signs is the first
    old: dict[str, str] = field(default_factory=dict)
    new: dict[str, str] = field(default_factory=dict)
    kept: tuple[str, ...] = ()  # stages whose replaced files still lie aside
    changed: dict[str, float] = field(default_factory=dict)  # file of an authority -> seconds since the boot


@dataclass(frozen=True)
class IssuerAnswer:
    """What keeps an API server from getting the keys of an OIDC issuer."""

    problem: str = ""
    wrong: bool = False  # whether it is described wrongly, rather than down


@dataclass(frozen=True)
class PolicyStatus:
    """What a node's NetworkPolicy controller reports about itself."""

    heartbeat_age: float = 0.0  # seconds since its main loop last ran
    rejected: tuple[str, ...] = ()  # "namespace/name: reason" for the first few policies that allow nothing
    rejected_count: int = 0


@dataclass(frozen=True)
class Host:
    """Everything one agent run learnt of its node."""

    cluster: str = ""  # whose machine it is; empty if cpkit has installed nothing
    units: dict[str, Unit] = field(default_factory=dict)
    components: dict[str, Component] = field(default_factory=dict)
    flags: dict[str, str] = field(default_factory=dict)  # kube-apiserver's flags: name -> digest of the value
    missing_key: str = ""  # that kube-controller-manager is to sign with
    files: dict[str, str] = field(default_factory=dict)  # path -> SHA-256
    probes: dict[str, Probe] = field(default_factory=dict)  # readyz, endpoint, kube-controller-manager, kube-scheduler
    leases: dict[str, Lease] = field(default_factory=dict)
    clients: dict[str, Probe] = field(default_factory=dict)  # client certificate -> the answer of the server it is for
    keys: dict[str, Key] = field(default_factory=dict)  # path, or path#name
    moved: dict[str, str] = field(default_factory=dict)  # kubeadm's path of a certificate or key -> where it is here
    rotation: Rotation | None = None
    duplicate_manifests: dict[str, str] = field(default_factory=dict)  # path -> the component that it defines again
    outdated: tuple[str, ...] = ()  # controllers that still use a kubeconfig of before its renewal
    disk: Disk | None = None  # of etcd's data directory
    room: Disk | None = None  # for binaries
    kept: bool = False  # whether leaves that a rotation replaced still lie aside
    kept_encryption: bool = False  # whether an encryption configuration does
    kept_change: bool = False  # whether the files of before the last change do: it is under way, or was cut off
    etcd_data: bool | None = None  # whether etcd has a log in its data directory
    etcd_forgot: bool = False  # whether etcd ends because that log lacks what it had confirmed
    etcd_lost_address: str = ""  # what etcd is to listen on, if the machine no longer has it
    fsync: dict[str, float] = field(default_factory=dict)  # upper bound in seconds -> count so far
    servers: dict[str, Server] = field(default_factory=dict)
    kube_nodes: dict[str, KubeNode] | None = None  # what this node's API server has
    dns: str | None = None  # why the cluster's DNS does not answer here; empty when it does
    forwarding: bool | None = None  # whether the kernel forwards packets, as to and from Pods
    dropped_forwards: tuple["DroppedForwards", ...] = ()
    connections: tuple[int, int] = (0, 0)  # that the kernel follows, and can follow
    pods_lack_dns: str = ""  # why Pods have no server to ask for names outside the cluster
    pod_range: str = ""  # the addresses that Pods get here
    runtime: Runtime = Runtime()
    overruled: tuple[str, ...] = ()  # programs whose rules or routes something else has deleted
    policy_rules: bool | None = None  # whether the rules of NetworkPolicies are written
    policy_trouble: str = ""  # why they do not follow the API
    policy_status: PolicyStatus | None = None  # None without a controller, or with one from an earlier release
    pod_guard: str = ""  # active, stopped, no rules or not installed; empty if it was not read
    issuers: dict[str, IssuerAnswer] = field(default_factory=dict)  # by URL
    without_kubelet: bool = False  # whether the control plane runs here alone, as cpkit's first release installed it
    earlier_timers: tuple[str, ...] = ()  # of that release, which renew certificates and take backups on the nodes
    addresses: tuple[str, ...] = ()
    peers: dict[str, str] = field(default_factory=dict)  # "cp2:2380" -> "" or why it cannot be reached
    uptime: float = 0.0  # seconds since boot when the agent ran
    missing: dict[str, str] = field(default_factory=dict)  # fact -> why it could not be read

    def other_flags(self, wanted: Mapping[str, str]) -> list[str]:
        """Those of these flags that its API server has with another value."""
        digests = services.flags("\0".join(["", *(f"--{name}={value}" for name, value in wanted.items())]).encode())
        return [name for name, digest in digests.items() if self.flags.get(name, digest) != digest]


@dataclass(frozen=True)
class Report:
    """The agent's document."""

    clock: tuple[float, float]  # the node's clock when the agent began and when it ended
    host: Host
    certificates: tuple[Pem, ...] = ()
    served: dict[str, str] = field(default_factory=dict)  # port, or "loopback" -> the certificate shown there, PEM


@dataclass(frozen=True)
class DesiredState:
    """What the inventory says, as far as a judgement needs it."""

    cluster: str
    control_plane: dict[str, str]  # node -> address
    load_balancers: dict[str, str]
    endpoint_host: str
    endpoint_port: int
    service_address: str
    kubernetes: str
    etcd: str
    quota: int
    extra_sans: tuple[str, ...] = ()
    emulates: str = ""
    workers: dict[str, str] = field(default_factory=dict)
    pod_network: str = "flannel"  # the name of Snapshot.network; empty in an adopted cluster
    pods: str = "10.244.0.0/16"  # their addresses
    layout: str = "cpkit"  # the name of Snapshot.layout
    containerd_provider: str = "cpkit"
    network_policy: bool = False
    jump: bool = False  # whether SSH reaches the nodes through another host
    external_etcd: dict[str, str] = field(default_factory=dict)  # member -> URL

    @property
    def members(self) -> tuple[str, ...]:
        """What the members of etcd are called: unless it is external, as the control-plane nodes."""
        return tuple(self.external_etcd or self.control_plane)

    @property
    def endpoint(self) -> str:
        return host_port(self.endpoint_host, self.endpoint_port)

    @property
    def own_runtime(self) -> bool:
        """Whether cpkit installs containerd."""
        return find_layout(self.layout).managed and self.containerd_provider == "cpkit"

    @cached_property
    def by_address(self) -> Mapping[str, str]:
        """The control-plane nodes by their address."""
        return {address: name for name, address in self.control_plane.items()}

    @classmethod
    def of(cls, cluster: Cluster) -> "DesiredState":
        """The part of a cluster's description that judgements need."""
        return cls(
            cluster=cluster.name,
            control_plane={node.name: node.address for node in cluster.control_plane},
            load_balancers={node.name: node.address for node in cluster.load_balancers},
            endpoint_host=cluster.endpoint.host,
            endpoint_port=cluster.endpoint.port,
            service_address=cluster.service_address,
            kubernetes=str(cluster.spec.kubernetes),
            etcd=str(cluster.spec.etcd),
            quota=cluster.spec.etcd_quota_backend_bytes,
            extra_sans=cluster.spec.cluster_extra_sans,
            emulates=cluster.spec.cluster_emulated_version,
            workers={node.name: node.address for node in cluster.workers},
            pod_network=cluster.network.name,
            pods=str(cluster.spec.cluster_pod_cidr),
            layout=cluster.layout.name,
            containerd_provider=cluster.spec.containerd_provider,
            network_policy=cluster.spec.enforces_policies,
            external_etcd=cluster.spec.cluster_external_etcd,
            jump=any(node.ssh.proxy_jump for node in cluster.nodes),
        )


@dataclass(frozen=True)
class Certificate:
    """A certificate as read from its file; times are seconds since the epoch."""

    path: str
    subject: str
    issuer: str
    serial: str
    fingerprint: str
    not_before: float
    not_after: float
    sans: tuple[str, ...] = ()
    authority: bool = False
    key: str = "absent"
    signed_by: str = ""  # the CA file on the same node whose key signed it
    signer: str = ""  # the fingerprint of that CA, which may be one of several in the file
    error: str = ""  # why the file is no certificate
    profile: Profile | None = None  # what it says about its holder


@dataclass(frozen=True)
class NodeFacts:
    """What is known of one node; `host` is None when it could not be asked, and `error` says why."""

    name: str
    role: str
    address: str
    error: str = ""
    hint: str = ""
    host: Host | None = None
    certificates: tuple[Certificate, ...] = ()
    served: dict[str, Certificate] = field(default_factory=dict)  # by port, or "loopback"; no path
    clock: Clock | None = None


@dataclass(frozen=True)
class EtcdFacts:
    """The etcd cluster as seen through each of its members."""

    statuses: dict[str, MemberStatus] = field(default_factory=dict)  # by node
    members: tuple[MemberRow, ...] = ()
    revision: int = 0  # the revision all members were hashed at
    servers: tuple[str, ...] | None = None  # addresses at which API servers say that they serve

    def status(self, node: str) -> MemberStatus:
        """What the member of a node says, or that it was not asked."""
        return self.statuses.get(node) or MemberStatus(error="not asked")


@dataclass(frozen=True)
class Snapshot:
    """All that was learnt in one reading; a fact that is absent is unknown, never healthy."""

    taken: float
    seconds: float
    plan: DesiredState
    nodes: dict[str, NodeFacts]
    etcd: EtcdFacts
    endpoint: Probe | None = None  # /readyz as the API's clients see it; None without a CA to verify it against

    @cached_property
    def layout(self) -> Layout:
        return find_layout(self.plan.layout, external_etcd=bool(self.plan.external_etcd))

    @cached_property
    def network(self) -> Network:
        return find_network(self.plan.layout, self.plan.pod_network)

    @cached_property
    def names(self) -> tuple[str, ...]:
        """Those of the nodes, and of the members of an external etcd."""
        return tuple(dict.fromkeys((*self.nodes, *self.plan.external_etcd)))

    @cached_property
    def control_plane(self) -> Mapping[str, NodeFacts]:
        """The control-plane nodes by name."""
        return {name: self.nodes[name] for name in self.plan.control_plane}

    @cached_property
    def load_balancers(self) -> Mapping[str, NodeFacts]:
        """The load balancers by name."""
        return {name: self.nodes[name] for name in self.plan.load_balancers}

    @cached_property
    def workers(self) -> Mapping[str, NodeFacts]:
        """The workers by name."""
        return {name: self.nodes[name] for name in self.plan.workers}

    @cached_property
    def kubelets(self) -> Mapping[str, NodeFacts]:
        """The nodes that run Pods, or are to: all but load balancers, and a control plane that was installed alone.

        A node of it that does not answer is taken to be as the others.
        """
        hosts = {name: facts.host for name, facts in self.control_plane.items()}
        any_alone = any(host and host.without_kubelet for host in hosts.values())
        alone = {name for name, host in hosts.items() if (host.without_kubelet if host else any_alone)}
        return {name: self.nodes[name] for name in (*self.control_plane, *self.workers) if name not in alone}

    def with_kubelets(self) -> "Snapshot":
        """The same nodes, of which all are to run Pods."""
        nodes = {
            name: replace(facts, host=facts.host and replace(facts.host, without_kubelet=False))
            for name, facts in self.nodes.items()
        }
        return replace(self, nodes=nodes)

    @cached_property
    def kube_nodes(self) -> Mapping[str, KubeNode] | None:
        """The Nodes, as the first API server that answers has them."""
        found = (facts.host.kube_nodes for facts in self.control_plane.values() if facts.host)
        return next((nodes for nodes in found if nodes is not None), None)

    def machine_of(self, member: str) -> NodeFacts:
        """What is known of a member's machine; of an external one, nothing."""
        return NodeFacts(member, "etcd", "") if self.plan.external_etcd else self.nodes[member]

    def member_node(self, row: MemberRow) -> str:
        """The node a member lives on, found by its peer address; "" for a stranger."""
        if external := self.plan.external_etcd:
            return next((name for name, url in external.items() if url in row.client_urls), "")
        nodes = self.plan.by_address
        return next((nodes[host] for host in row.hosts if host in nodes), "")


ETCD_CLIENTS, ETCD_PEERS, ETCD_METRICS = 2379, 2380, 2381
API_SERVER, CONTROLLER_MANAGER, SCHEDULER = 6443, 10257, 10259
KUBELET, KUBELET_HEALTH, KUBE_PROXY_METRICS, KUBE_PROXY_HEALTH = 10250, 10248, 10249, 10256
BALANCER_STATISTICS, BALANCER_METRICS, METRICS_RELAY = 8404, 8405, 10280
# Listened to on the loopback only.
PRIVATE_PORTS = (
    *(ETCD_METRICS, CONTROLLER_MANAGER, SCHEDULER, BALANCER_STATISTICS),
    *(KUBELET_HEALTH, KUBE_PROXY_METRICS),
)


def needed_ports(cluster: Cluster, node: Node) -> dict[int, str]:
    """The ports a node's services will listen on, and whose they are."""
    relay = cluster.spec.cluster_metrics_relay
    if node.role == "load_balancer":
        balancer = {cluster.endpoint.port: "the API endpoint", BALANCER_STATISTICS: "haproxy's statistics"}
        return balancer | ({BALANCER_METRICS: "haproxy's metrics"} if relay else {})
    kubelet = ({METRICS_RELAY: "the relay of metrics"} if relay else {}) | {
        KUBELET: "the kubelet",
        KUBELET_HEALTH: "the kubelet's health",
        KUBE_PROXY_METRICS: "kube-proxy's metrics",
        KUBE_PROXY_HEALTH: "kube-proxy's health",
    }
    if node.role == "worker":
        return kubelet
    return kubelet | {
        ETCD_CLIENTS: "etcd clients",
        ETCD_PEERS: "etcd peers",
        ETCD_METRICS: "etcd metrics",
        API_SERVER: "kube-apiserver",
        CONTROLLER_MANAGER: "kube-controller-manager",
        SCHEDULER: "kube-scheduler",
    }


@dataclass(frozen=True)
class AccessProblem:
    """Why a node could not be looked into: the check that names it, what happened and what to do."""

    check: str
    text: str
    hint: str = ""


@dataclass(frozen=True)
class Interface:
    """One network interface."""

    name: str
    mac: str
    addresses: tuple[str, ...]  # 10.0.0.1/24
    mtu: int = 1500

    @cached_property
    def ips(self) -> frozenset[IPv4Address | IPv6Address]:
        """Its addresses without their networks."""
        return frozenset(ip_interface(address).ip for address in self.addresses)


@dataclass(frozen=True)
class Listener:
    """A process that listens on a port a node's services need."""

    address: str
    port: int
    pid: int
    process: str
    executable: str
    unit: str
    command: str

    @property
    def installed_by_cpkit(self) -> bool:
        """Whether it runs from cpkit's own directory."""
        return self.executable.startswith("/opt/cpkit/")


@dataclass(frozen=True)
class LeftoverUnit:
    """A systemd unit that may be in the way."""

    name: str
    active: bool
    enabled: bool
    path: str


@dataclass(frozen=True)
class ServedCluster:
    """A cluster that a machine serves now; empty is what could not be found out."""

    tool: str  # that made it
    version: str
    api: str  # the URL of its API
    authority: str  # SHA-256 of its CA


@dataclass(frozen=True)
class DroppedForwards:
    """A chain of the packet filter that drops forwarded packets, such as those of Pods."""

    chain: str  # with its table, as nft names it
    rule: str  # what drops them
    passed: tuple[str, ...] = ()  # networks and interfaces that other rules of the table name
    tool: str = ""  # that has made it: ufw, firewalld or docker


@dataclass(frozen=True)
class MachineFacts:
    """What the agent read on one node."""

    machine: str
    hostname: str
    machine_id: str
    os: dict[str, str]
    systemd: int
    memory: int
    cpus: int
    interfaces: tuple[Interface, ...]
    disks: dict[str, Disk]
    listeners: tuple[Listener, ...]
    tools: frozenset[str]
    packages: dict[str, str]  # installed, available, missing or unknown
    etcd_data: tuple[str, ...]
    etcd_data_mounted: bool
    kubernetes: tuple[str, ...]
    manifests: tuple[str, ...]
    authority: str  # SHA-256 of the cluster's CA
    marker_name: str
    marker_node: str
    marker_id: str
    units: tuple[LeftoverUnit, ...]
    balancing_managed: bool
    balancing_in_use: bool
    resolved: tuple[str, ...]  # addresses of the endpoint, as this node sees them
    serves: ServedCluster | None = None
    swap: bool = False
    unified_cgroups: bool = True  # cgroup v2 alone
    containerd: str = ""  # the version of the system's
    runtime: Runtime = Runtime()
    missing_modules: tuple[str, ...] = ()  # of the kernel
    blocked_modules: tuple[str, ...] = ()  # those that the kernel has, and may not load
    loopback_dns: str = ""  # the DNS server that only the machine itself reaches, if it names no other
    issuers: dict[str, IssuerAnswer] = field(default_factory=dict)  # by URL
    wildcards: tuple[str, ...] = ()  # search domains in which every name has an address
    dropped_forwards: tuple[DroppedForwards, ...] = ()
    pod_networks: tuple[str, ...] = ()  # configurations of the container runtime
    clock: tuple[float, float] = (0.0, 0.0)  # the node's when the agent began and when it ended

    def interface_of(self, address: str) -> Interface | None:
        """The interface that carries an address."""
        wanted = ip_address(address)
        return next((each for each in self.interfaces if wanted in each.ips), None)

    @property
    def runs_etcd(self) -> bool:
        """Whether cpkit's own etcd runs here now."""
        return any(found.port == ETCD_CLIENTS and found.installed_by_cpkit for found in self.listeners)


@dataclass(frozen=True)
class Dial:
    """One attempt to reach another node's port; `error` is empty when it worked."""

    node: str
    address: str
    port: int
    error: str


@dataclass(frozen=True)
class Fsync:
    """Latency of write and fdatasync where etcd's data will be."""

    path: str
    count: int = 0
    p99_ms: float = 0.0
    error: str = ""


@dataclass(frozen=True)
class VipProbe:
    """Who answered for the VIP when a balancer asked."""

    address: str
    macs: tuple[str, ...] = ()
    answers: str = ""
    error: str = ""


@dataclass(frozen=True)
class Measured:
    """What could only be learnt by trying."""

    dials: tuple[Dial, ...]
    busy: dict[int, str]  # ports that could not be opened for the others to dial
    fsync: Fsync | None = None
    vip: VipProbe | None = None


@dataclass(frozen=True)
class NodeState:
    """One node: its facts, or the trouble that kept them from us."""

    node: Node
    trouble: AccessProblem | None = None
    clock: Clock | None = None
    facts: MachineFacts | None = None
    measured: Measured | None = None
    unmeasured: str = ""  # why the measurements were lost

    @property
    def name(self) -> str:
        """The node's name."""
        return self.node.name


@dataclass(frozen=True)
class PreflightSnapshot:
    """Every node of a cluster at one moment. When `quick`, nothing was measured."""

    cluster: Cluster
    nodes: tuple[NodeState, ...]
    quick: bool = False
