"""The facts that were read from a cluster, as frozen values."""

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
    """A node's clock offset from the workstation, in seconds, plus or minus `error`."""

    offset: float
    error: float


def clock_offset(node: tuple[float, float], sent: float, back: float) -> Clock:
    """Estimate the offset of a clock whose two readings, `node`, were taken between `sent` and `back`."""
    low, high = node[1] - back, node[0] - sent
    return Clock(offset=(low + high) / 2, error=(high - low) / 2)


@dataclass(frozen=True)
class Unit:
    """The state of a systemd unit."""

    state: str  # ActiveState: active, activating, failed, inactive
    sub: str = ""
    loaded: str = "loaded"  # LoadState: not-found when there is no such unit
    restarts: int = 0
    pid: int = 0
    started: float = 0.0  # seconds since boot, which is independent of the node's clock

    @property
    def running(self) -> bool:
        """Whether the main process is running and has finished starting."""
        return self.state == "active" and self.sub == "running"


@dataclass(frozen=True)
class Component:
    """A component's running version, and the version that its next start would run."""

    running: str = ""
    selected: str = ""
    emulates: str = ""  # the emulated minor version; empty without emulation
    would_emulate: str = ""  # the version that the next start would emulate
    installed: tuple[str, ...] = ()  # the versions on the node's disk
    before: str = ""  # the selected version before the node's last upgrade


@dataclass(frozen=True)
class Runtime:
    """Whether cpkit installed a host's containerd, and whether Docker shares it."""

    own: bool = False  # whether cpkit installed it
    docker: bool = False  # whether Docker uses it


@dataclass(frozen=True)
class Probe:
    """The result of one HTTPS request. Status 0 means that there was no response."""

    status: int = 0
    seconds: float = 0.0
    failed: tuple[str, ...] = ()  # the failed checks that a verbose health endpoint lists
    error: str = ""
    served: str = ""  # SHA-256 of the server's certificate

    @property
    def ok(self) -> bool:
        return self.status == 200


@dataclass(frozen=True)
class Lease:
    """A leader election's holder, and the age of its last renewal by the reporting node's clock."""

    holder: str
    age: float
    duration: float


@dataclass(frozen=True)
class Key:
    """A key that has no certificate. The fingerprint reveals nothing about the key."""

    fingerprint: str
    state: str  # for sa.key: match, mismatch, or absent, compared with sa.pub; for an encryption key: present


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
    inodes_free: float = 1.0  # as a fraction
    inodes: int = -1  # free inodes; -1 if the file system does not count them
    read_only: bool = False
    no_programs: bool = False  # mounted with noexec
    device: int = 0


DRAINED = "cpkit/drained"  # annotates a node that cpkit cordoned; the agent reads it


@dataclass(frozen=True)
class KubeNode:
    """A Node object."""

    ready: bool
    reason: str = ""  # why it is not ready
    pressure: tuple[str, ...] = ()  # DiskPressure, MemoryPressure, PIDPressure, NetworkUnavailable
    version: str = ""  # the kubelet's version
    runtime: str = ""
    cordoned: bool = False
    drained: bool = False  # whether cpkit drained it and must uncordon it afterward
    pod_range: str = ""  # its Pod CIDR
    announced: bool = False  # whether flannel has announced the Pod CIDR to the other nodes
    labelled: bool = False  # has the control-plane role label


@dataclass(frozen=True)
class Server:
    """The status of an API server in HAProxy's backend."""

    status: str  # UP, DOWN, DRAIN, MAINT …
    check: str = ""  # HAProxy's check_status


@dataclass(frozen=True)
class Rotation:
    """The progress of a CA rotation on a node, as fingerprints. `old` and `new` are keyed by the CA's name."""

    tokens: tuple[str, ...] = ()  # public keys that verify tokens; the first belongs to the signing key
    old: dict[str, str] = field(default_factory=dict)
    new: dict[str, str] = field(default_factory=dict)
    kept: tuple[str, ...] = ()  # stages whose replaced files are still kept
    changed: dict[str, float] = field(default_factory=dict)  # CA file -> last change, in seconds since boot


@dataclass(frozen=True)
class IssuerAnswer:
    """Why an API server cannot fetch an OIDC issuer's keys."""

    problem: str = ""
    wrong: bool = False  # whether the issuer is misconfigured rather than down


@dataclass(frozen=True)
class PolicyStatus:
    """What a node's NetworkPolicy controller reports about itself."""

    heartbeat_age: float = 0.0  # seconds since its main loop last ran
    rejected: tuple[str, ...] = ()  # "namespace/name: reason" for the first few policies that allow nothing
    rejected_count: int = 0


@dataclass(frozen=True)
class Host:
    """The health facts that the agent read on one node."""

    cluster: str = ""  # the name of the host's cluster; empty if cpkit has installed nothing
    units: dict[str, Unit] = field(default_factory=dict)
    components: dict[str, Component] = field(default_factory=dict)
    flags: dict[str, str] = field(default_factory=dict)  # kube-apiserver's flags: name -> digest of the value
    missing_key: str = ""  # kube-controller-manager's signing key, if that file is missing
    files: dict[str, str] = field(default_factory=dict)  # path -> SHA-256
    probes: dict[str, Probe] = field(default_factory=dict)  # readyz, endpoint, kube-controller-manager, kube-scheduler
    leases: dict[str, Lease] = field(default_factory=dict)
    clients: dict[str, Probe] = field(default_factory=dict)  # client certificate -> its server's response
    keys: dict[str, Key] = field(default_factory=dict)  # path, or path#name
    moved: dict[str, str] = field(default_factory=dict)  # kubeadm's path of a certificate or key -> actual path
    rotation: Rotation | None = None
    duplicate_manifests: dict[str, str] = field(default_factory=dict)  # path -> the component that it defines again
    outdated: tuple[str, ...] = ()  # controllers that have not restarted since their kubeconfig was renewed
    disk: Disk | None = None  # the disk that holds etcd's data directory
    room: Disk | None = None  # the disk that holds the binaries
    kept: bool = False  # whether certificates replaced by a renewal are still kept
    kept_encryption: bool = False  # whether a replaced encryption configuration is still kept
    kept_change: bool = False  # whether a change's replaced files are still kept: it is running or was interrupted
    etcd_data: bool | None = None  # whether etcd has a WAL
    etcd_forgot: bool = False  # whether etcd crashes because its WAL lacks acknowledged entries
    etcd_lost_address: str = ""  # etcd's peer address, if the host no longer has it
    fsync: dict[str, float] = field(default_factory=dict)  # upper bound in seconds -> count so far
    servers: dict[str, Server] = field(default_factory=dict)
    kube_nodes: dict[str, KubeNode] | None = None  # from this node's API server
    dns: str | None = None  # why a query to the cluster's DNS failed; empty if it succeeded
    forwarding: bool | None = None  # whether IP forwarding is enabled
    dropped_forwards: tuple["DroppedForwards", ...] = ()
    connections: tuple[int, int] = (0, 0)  # entries in the conntrack table, and its size
    pods_lack_dns: str = ""  # why Pods have no upstream DNS server
    pod_range: str = ""  # the Pod CIDR in the node's CNI configuration
    runtime: Runtime = Runtime()
    overruled: tuple[str, ...] = ()  # components whose rules or routes another program deleted
    policy_rules: bool | None = None  # whether the NetworkPolicy rules are loaded
    policy_trouble: str = ""  # why those rules are out of date
    policy_status: PolicyStatus | None = None  # None without a controller, or with one from an earlier release
    pod_guard: str = ""  # active, stopped, no rules or not installed; empty if it was not read
    issuers: dict[str, IssuerAnswer] = field(default_factory=dict)  # by URL
    without_kubelet: bool = False  # whether the node has no kubelet, as cpkit's first release installed it
    earlier_timers: tuple[str, ...] = ()  # that release's timers for certificate renewal and backups
    addresses: tuple[str, ...] = ()
    peers: dict[str, str] = field(default_factory=dict)  # "cp2:2380" -> "" or why it cannot be reached
    uptime: float = 0.0  # seconds since boot when the agent ran
    missing: dict[str, str] = field(default_factory=dict)  # fact -> why it could not be read

    def other_flags(self, wanted: Mapping[str, str]) -> list[str]:
        """List the flags in `wanted` that the node's API server has with a different value."""
        digests = services.flags("\0".join(["", *(f"--{name}={value}" for name, value in wanted.items())]).encode())
        return [name for name, digest in digests.items() if self.flags.get(name, digest) != digest]


@dataclass(frozen=True)
class Report:
    """The result of the agent's `read_health`."""

    clock: tuple[float, float]  # the node's clock when the agent started and finished
    host: Host
    certificates: tuple[Pem, ...] = ()
    served: dict[str, str] = field(default_factory=dict)  # port or "loopback" -> the served certificate, as PEM


@dataclass(frozen=True)
class DesiredState:
    """The parts of the inventory that the checks need."""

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
    pods: str = "10.244.0.0/16"  # the Pod CIDR
    layout: str = "cpkit"  # the name of Snapshot.layout
    containerd_provider: str = "cpkit"
    network_policy: bool = False
    jump: bool = False  # whether SSH reaches the nodes through another host
    external_etcd: dict[str, str] = field(default_factory=dict)  # member -> URL

    @property
    def members(self) -> tuple[str, ...]:
        """The names of the etcd members. Unless etcd is external, these are the control-plane nodes."""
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
    """A parsed certificate. Times are seconds since the epoch."""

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
    error: str = ""  # why the file is not a valid certificate
    profile: Profile | None = None  # its subject, SANs, and usages


@dataclass(frozen=True)
class NodeFacts:
    """The facts of one node. If it could not be read, `host` is None and `error` has the reason."""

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
    servers: tuple[str, ...] | None = None  # addresses of the API servers that hold a lease

    def status(self, node: str) -> MemberStatus:
        """Return the status of a node's member, with an error if it was not queried."""
        return self.statuses.get(node) or MemberStatus(error="not queried")


@dataclass(frozen=True)
class Snapshot:
    """The state of a cluster at one moment. A missing fact is unknown, never healthy."""

    taken: float
    seconds: float
    plan: DesiredState
    nodes: dict[str, NodeFacts]
    etcd: EtcdFacts
    endpoint: Probe | None = None  # /readyz through the API endpoint; None if no node returned the CA

    @cached_property
    def layout(self) -> Layout:
        return find_layout(self.plan.layout, external_etcd=bool(self.plan.external_etcd))

    @cached_property
    def network(self) -> Network:
        return find_network(self.plan.layout, self.plan.pod_network)

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes and of external etcd members."""
        return tuple(dict.fromkeys((*self.nodes, *self.plan.external_etcd)))

    @cached_property
    def control_plane(self) -> Mapping[str, NodeFacts]:
        return {name: self.nodes[name] for name in self.plan.control_plane}

    @cached_property
    def load_balancers(self) -> Mapping[str, NodeFacts]:
        return {name: self.nodes[name] for name in self.plan.load_balancers}

    @cached_property
    def workers(self) -> Mapping[str, NodeFacts]:
        return {name: self.nodes[name] for name in self.plan.workers}

    @cached_property
    def kubelets(self) -> Mapping[str, NodeFacts]:
        """The nodes that should run Pods: all except load balancers and control-plane nodes without a kubelet.

        An unreachable control-plane node is assumed to be like the others.
        """
        hosts = {name: facts.host for name, facts in self.control_plane.items()}
        any_alone = any(host and host.without_kubelet for host in hosts.values())
        alone = {name for name, host in hosts.items() if (host.without_kubelet if host else any_alone)}
        return {name: self.nodes[name] for name in (*self.control_plane, *self.workers) if name not in alone}

    def with_kubelets(self) -> "Snapshot":
        """Return this snapshot as if every control-plane node should have a kubelet."""
        nodes = {
            name: replace(facts, host=facts.host and replace(facts.host, without_kubelet=False))
            for name, facts in self.nodes.items()
        }
        return replace(self, nodes=nodes)

    @cached_property
    def kube_nodes(self) -> Mapping[str, KubeNode] | None:
        """The Node objects from the first API server that responded."""
        lists = (facts.host.kube_nodes for facts in self.control_plane.values() if facts.host)
        return next((nodes for nodes in lists if nodes is not None), None)

    def machine_of(self, member: str) -> NodeFacts:
        """Return the facts of a member's host. They are empty for an external member."""
        return NodeFacts(member, "etcd", "") if self.plan.external_etcd else self.nodes[member]

    def member_node(self, row: MemberRow) -> str:
        """Find a member's node by its peer address. Return "" if it is not in the inventory."""
        if external := self.plan.external_etcd:
            return next((name for name, url in external.items() if url in row.client_urls), "")
        nodes = self.plan.by_address
        return next((nodes[host] for host in row.hosts if host in nodes), "")


ETCD_CLIENTS, ETCD_PEERS, ETCD_METRICS = 2379, 2380, 2381
API_SERVER, CONTROLLER_MANAGER, SCHEDULER = 6443, 10257, 10259
KUBELET, KUBELET_HEALTH, KUBE_PROXY_METRICS, KUBE_PROXY_HEALTH = 10250, 10248, 10249, 10256
BALANCER_STATISTICS, BALANCER_METRICS, METRICS_RELAY = 8404, 8405, 10280
# Ports that are served only on loopback.
PRIVATE_PORTS = (
    *(ETCD_METRICS, CONTROLLER_MANAGER, SCHEDULER, BALANCER_STATISTICS),
    *(KUBELET_HEALTH, KUBE_PROXY_METRICS),
)


def needed_ports(cluster: Cluster, node: Node) -> dict[int, str]:
    """List the ports that a node's services will listen on, with the name of each service."""
    relay = cluster.spec.cluster_metrics_relay
    if node.role == "load_balancer":
        balancer = {cluster.endpoint.port: "the API endpoint", BALANCER_STATISTICS: "HAProxy statistics"}
        return balancer | ({BALANCER_METRICS: "HAProxy metrics"} if relay else {})
    kubelet = ({METRICS_RELAY: "the metrics relay"} if relay else {}) | {
        KUBELET: "the kubelet",
        KUBELET_HEALTH: "the kubelet's health endpoint",
        KUBE_PROXY_METRICS: "kube-proxy metrics",
        KUBE_PROXY_HEALTH: "kube-proxy's health endpoint",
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
    """Why a node could not be read: the ID of the failed check, a message, and a hint."""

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
        """The interface's addresses, without prefix lengths."""
        return frozenset(ip_interface(address).ip for address in self.addresses)


@dataclass(frozen=True)
class Listener:
    """A process that listens on a port that the node needs."""

    address: str
    port: int
    pid: int
    process: str
    executable: str
    unit: str
    command: str

    @property
    def installed_by_cpkit(self) -> bool:
        """Whether the process runs a binary that cpkit installed."""
        return self.executable.startswith("/opt/cpkit/")


@dataclass(frozen=True)
class LeftoverUnit:
    """A systemd unit that may conflict with the installation."""

    name: str
    active: bool
    enabled: bool
    path: str


@dataclass(frozen=True)
class ServedCluster:
    """The cluster that a host currently serves. Unknown values are empty."""

    tool: str  # the tool that installed it
    version: str
    api: str  # the URL of its API
    authority: str  # SHA-256 of its CA


@dataclass(frozen=True)
class DroppedForwards:
    """A firewall chain that drops forwarded packets, including those of Pods."""

    chain: str  # with its family and table, as in nft
    rule: str  # the rule or policy that drops them
    passed: tuple[str, ...] = ()  # networks and interfaces that the table's other rules match
    tool: str = ""  # the firewall that created it: ufw, firewalld, or docker


@dataclass(frozen=True)
class MachineFacts:
    """The result of the agent's `read_preflight`."""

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
    resolved: tuple[str, ...]  # the API endpoint's addresses, as this node resolves them
    serves: ServedCluster | None = None
    swap: bool = False
    unified_cgroups: bool = True  # only cgroup v2 is mounted
    containerd: str = ""  # the version of the distribution's containerd
    runtime: Runtime = Runtime()
    missing_modules: tuple[str, ...] = ()  # kernel modules
    blocked_modules: tuple[str, ...] = ()  # kernel modules that exist but cannot be loaded
    loopback_dns: str = ""  # the loopback nameserver, if the host has no other
    issuers: dict[str, IssuerAnswer] = field(default_factory=dict)  # by URL
    wildcards: tuple[str, ...] = ()  # search domains with a wildcard DNS record
    dropped_forwards: tuple[DroppedForwards, ...] = ()
    pod_networks: tuple[str, ...] = ()  # CNI configuration files
    clock: tuple[float, float] = (0.0, 0.0)  # the node's clock when the agent started and finished

    def interface_of(self, address: str) -> Interface | None:
        """Find the interface that has an address."""
        wanted = ip_address(address)
        return next((interface for interface in self.interfaces if wanted in interface.ips), None)

    @property
    def runs_etcd(self) -> bool:
        """Whether an etcd that cpkit installed is running on the host."""
        return any(listener.port == ETCD_CLIENTS and listener.installed_by_cpkit for listener in self.listeners)


@dataclass(frozen=True)
class Dial:
    """A connection test to another node's port. `error` is empty if it succeeded."""

    node: str
    address: str
    port: int
    error: str


@dataclass(frozen=True)
class Fsync:
    """The latency of write and fdatasync on the disk that will hold etcd's data."""

    path: str
    count: int = 0
    p99_ms: float = 0.0
    error: str = ""


@dataclass(frozen=True)
class VipProbe:
    """The hosts that responded when a load balancer probed the VIP."""

    address: str
    macs: tuple[str, ...] = ()
    answers: str = ""
    error: str = ""


@dataclass(frozen=True)
class Measured:
    """The results of the disk, port, and VIP tests on one node."""

    dials: tuple[Dial, ...]
    busy: dict[int, str]  # ports that could not be opened for the test, with the reason
    fsync: Fsync | None = None
    vip: VipProbe | None = None


@dataclass(frozen=True)
class NodeState:
    """A node's preflight facts, or the reason that they could not be read."""

    node: Node
    trouble: AccessProblem | None = None
    clock: Clock | None = None
    facts: MachineFacts | None = None
    measured: Measured | None = None
    unmeasured: str = ""  # why the measurements failed

    @property
    def name(self) -> str:
        return self.node.name


@dataclass(frozen=True)
class PreflightSnapshot:
    """The preflight facts of all nodes. With `quick`, nothing was measured."""

    cluster: Cluster
    nodes: tuple[NodeState, ...]
    quick: bool = False
