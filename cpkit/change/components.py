"""Control-plane components: which versions run, and which they should run."""

from dataclasses import dataclass
from typing import Literal

from cpkit.errors import Unreachable
from cpkit.layout.model import KUBERNETES
from cpkit.snapshot.model import Component, Snapshot
from cpkit.versions import Version

Verb = Literal["Upgrade", "Finalize", "Roll back"]


@dataclass(frozen=True)
class Target:
    """The versions that all nodes should run."""

    kubernetes: Version
    etcd: Version
    emulates: str = ""  # the minor version that Kubernetes emulates until the upgrade is finalized
    verb: Verb = "Upgrade"

    @property
    def back(self) -> bool:
        return self.verb == "Roll back"

    def of(self, component: str) -> Version:
        return self.etcd if component == "etcd" else self.kubernetes

    def emulated_by(self, component: str) -> str:
        return "" if component == "etcd" else self.emulates

    def variables(self) -> dict[str, str]:
        """Return the inventory variables that select these versions."""
        return {
            "cluster_kubernetes_version": str(self.kubernetes),
            "cluster_emulated_version": self.emulates,
            "cluster_etcd_version": str(self.etcd),
        }

    def __str__(self) -> str:
        return f"Kubernetes {format_version(str(self.kubernetes), self.emulates)}, etcd {self.etcd}"


def format_version(version: str, emulates: str) -> str:
    return f"{version} as {emulates}" if emulates else version


def component_on_node(snapshot: Snapshot, node: str, component: str) -> Component:
    """Return a component's versions on a node. They are empty if the node did not respond."""
    host = snapshot.nodes[node].host
    return (host.components if host else {}).get(component, Component())


def version_on_node(snapshot: Snapshot, node: str, component: str) -> Version | None:
    """Return the running version, or the one that would start if the component is down."""
    state = component_on_node(snapshot, node, component)
    version = state.running or state.selected
    return Version.parse(version) if version else None


def running_versions(snapshot: Snapshot, *components: str) -> list[Version]:
    """List the known versions of these components on all nodes."""
    versions = (version_on_node(snapshot, node, name) for node in snapshot.control_plane for name in components)
    return [version for version in versions if version]


def running_kubernetes(snapshot: Snapshot) -> list[Version]:
    versions = running_versions(snapshot, *KUBERNETES)
    if not versions:
        raise Unreachable("cannot read the Kubernetes version: no node responded", hint="See: cpkit health")
    return versions


def emulated_minor(snapshot: Snapshot) -> str:
    """Return the minor version that any node emulates, or an empty string if no upgrade awaits finalization."""
    nodes = snapshot.control_plane
    return max((component_on_node(snapshot, node, name).emulates for node in nodes for name in KUBERNETES), default="")


def upgrade_begun(snapshot: Snapshot) -> bool:
    """Whether an upgrade was interrupted: versions differ or a node is still drained, and no finalization is due."""
    nodes = (snapshot.kube_nodes or {}).values()
    versions = {*map(str, running_versions(snapshot, KUBERNETES[0])), *(node.version for node in nodes if node.version)}
    return not emulated_minor(snapshot) and (len(versions) > 1 or any(node.drained for node in nodes))


def allowed_downgrade(snapshot: Snapshot) -> str:
    """Return the minor version to which an etcd downgrade is enabled, or an empty string."""
    version = max((status.downgrade for status in snapshot.etcd.statuses.values()), default="")
    return ".".join(version.split(".")[:2])


@dataclass(frozen=True)
class Round:
    """One pass over the nodes: the components that it changes, and the order of the nodes."""

    name: str
    nodes: tuple[str, ...]
    why: str
    components: tuple[str, ...] = ()
    actions: tuple[str, ...] = ()  # for example "restart etcd"
