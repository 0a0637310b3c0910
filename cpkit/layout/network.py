"""What the CNI plugin and kube-proxy need on the nodes, and how network addresses are written."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Overlay:
    """The encapsulation of Pod traffic between nodes."""

    protocol: str
    udp_port: int
    header_bytes: int


@dataclass(frozen=True)
class Network:
    """How a cluster connects Pods and Services. Other code uses these fields and never compares the name."""

    name: str  # the value of cluster_pod_network
    managed: bool = False  # cpkit installs and configures the CNI plugin, which uses each Node object's Pod CIDR
    installed_later: bool = False  # the user installs the CNI plugin after bootstrap, so it may still be missing
    proxy_units: tuple[str, ...] = ()
    plugin_units: tuple[str, ...] = ()
    products: tuple[str, ...] = ()  # the binaries to fetch for the CNI plugin
    kernel_modules: tuple[str, ...] = ()
    overlay: Overlay | None = None
    pod_guard: bool = False  # cpkit keeps Pods from injecting overlay packets and spoofing addresses
    policy_controller: bool = False  # cpkit's controller enforces NetworkPolicies, because the CNI plugin cannot

    @property
    def units(self) -> tuple[str, ...]:
        """The network's systemd units. They all reach the API with the kubelet's certificate."""
        return self.proxy_units + self.plugin_units


FLANNEL = Network(
    "flannel",
    managed=True,
    proxy_units=("kube-proxy",),
    plugin_units=("flannel",),
    products=("flannel",),
    kernel_modules=("vxlan",),
    overlay=Overlay("VXLAN", udp_port=8472, header_bytes=50),
    pod_guard=True,
    policy_controller=True,
)
USER_CNI = Network("none", installed_later=True, proxy_units=("kube-proxy",))
ADOPTED = Network("")  # another tool installed both the CNI plugin and kube-proxy


def host_port(host: str, port: int | str) -> str:
    """Join a host and a port as in a URL, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"
