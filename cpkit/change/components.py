"""The components of the control plane: in which order they change, and which versions run."""

from dataclasses import dataclass, replace
from typing import Literal

from cpkit.errors import Unreachable
from cpkit.snapshot.model import Component, Snapshot
from cpkit.versions import Version

KUBERNETES = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
COMPONENTS = ("etcd", *KUBERNETES)
Verb = Literal["Upgrade", "Finalize", "Roll back"]


@dataclass(frozen=True)
class Target:
    """The versions that all nodes are to run."""

    kubernetes: Version
    etcd: Version
    emulates: str = ""  # the minor that Kubernetes emulates until the upgrade is finalized
    verb: Verb = "Upgrade"

    @property
    def back(self) -> bool:
        return self.verb == "Roll back"

    def of(self, component: str) -> Version:
        return self.etcd if component == "etcd" else self.kubernetes

    def emulated_by(self, component: str) -> str:
        return "" if component == "etcd" else self.emulates

    def variables(self) -> dict[str, str]:
        """The inventory's variables for these versions."""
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
    """The versions of a component on a node; empty ones if the node did not answer."""
    host = snapshot.nodes[node].host
    return (host.components if host else {}).get(component, Component())


def version_on_node(snapshot: Snapshot, node: str, component: str) -> Version | None:
    """The version that runs, or that would be started if the component is down."""
    found = component_on_node(snapshot, node, component)
    version = found.running or found.selected
    return Version.parse(version) if version else None


def running_versions(snapshot: Snapshot, *components: str) -> list[Version]:
    """The known versions of these components on all nodes."""
    versions = (version_on_node(snapshot, node, name) for node in snapshot.control_plane for name in components)
    return [version for version in versions if version]


def running_kubernetes(snapshot: Snapshot) -> list[Version]:
    versions = running_versions(snapshot, *KUBERNETES)
    if not versions:
        raise Unreachable("the running Kubernetes version is unknown, as no node answered", hint="See: cpkit health")
    return versions


def emulated_minor(snapshot: Snapshot) -> str:
    """The minor that Kubernetes emulates on any node; empty when no upgrade waits to be finalized."""
    nodes = snapshot.control_plane
    return max((component_on_node(snapshot, node, name).emulates for node in nodes for name in KUBERNETES), default="")


def upgrade_begun(snapshot: Snapshot) -> bool:
    """Whether an upgrade was cut off: nodes differ, or one is still drained. One that waits to be finalized was not."""
    nodes = (snapshot.kube_nodes or {}).values()
    versions = {*map(str, running_versions(snapshot, KUBERNETES[0])), *(each.version for each in nodes if each.version)}
    return not emulated_minor(snapshot) and (len(versions) > 1 or any(each.drained for each in nodes))


def allowed_downgrade(snapshot: Snapshot) -> str:
    """The minor that etcd may be downgraded to now; empty when no downgrade is enabled."""
    version = max((status.downgrade for status in snapshot.etcd.statuses.values()), default="")
    return ".".join(version.split(".")[:2])


@dataclass(frozen=True)
class Group:
    """Components that change together, on all nodes before those of the next group."""

    name: str
    components: tuple[str, ...]
    why: str  # the reason for its place in the order
    playbook: str = ""  # changes one node
    why_back: str = ""  # the reason for its place in a rollback


@dataclass(frozen=True)
class Round:
    """A group that has something to do, and its nodes in order."""

    name: str
    nodes: tuple[str, ...]
    why: str
    components: tuple[str, ...] = ()
    actions: tuple[str, ...] = ()  # as in `restart etcd`, where they differ


GROUPS = (
    Group(
        "etcd",
        ("etcd",),
        "before the API servers that use it; its leader last",
        "steps/etcd.yml",
        "last, as it was upgraded first; its leader last",
    ),
    Group(
        "kube-apiserver",
        ("kube-apiserver",),
        "on all nodes before any controller, which must not be newer than an API server",
        "steps/kube_apiserver.yml",
        "once no controller is newer",
    ),
    Group(
        "the controllers",
        ("kube-controller-manager", "kube-scheduler"),
        "once every API server is done",
        "steps/controllers.yml",
        "before any API server, as no API server may be older than a controller",
    ),
)
KUBEADM_GROUPS = (
    Group(
        "the control plane",
        COMPONENTS,
        "kubeadm upgrades a node as a whole; etcd's leader last",
        "steps/kubeadm_control_plane.yml",
    ),
)


def groups_of(snapshot: Snapshot) -> tuple[Group, ...]:
    """The groups of a cluster, in their order."""
    if snapshot.plan.external_etcd:
        return (replace(KUBEADM_GROUPS[0], components=KUBERNETES, why="the external etcd stays as it is"),)
    return KUBEADM_GROUPS if snapshot.plan.layout == "kubeadm" else GROUPS
