"""What differs between the tools that can manage a control plane."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from cpkit.layout.remedies import Remedies

KUBERNETES = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
COMPONENTS = ("etcd", *KUBERNETES)

# The operations that some layout does not support. All others work on every cluster.
Operation = Literal[
    "bootstrap",
    "change-nodes",
    "external-ca",
    "operator",
    "plan",
    "reconfigure",
    "reset",
    "restore",
    "rollback",
    "rotate-ca",
    "rotate-certs",
    "rotate-encryption-key",
    "upgrade",
]


@dataclass(frozen=True)
class Group:
    """Components that change together, on all nodes before the next group."""

    name: str
    components: tuple[str, ...]
    why: str  # the reason for its place in the order
    playbook: str = ""  # changes one node
    why_back: str = ""  # the reason for its place in a rollback


@dataclass(frozen=True)
class Upgrade:
    """How a layout is upgraded: the order of its components, and the playbook for each step."""

    groups: tuple[Group, ...]
    stage_playbook: str  # puts the new binaries on all nodes
    kubelet_playbook: str
    playbook: str  # the whole upgrade, for plain ansible-playbook
    rollback_playbook: str = ""
    # kubeadm changes the nodes. It chooses the etcd version, pulls the images, and resumes its interrupted changes.
    by_kubeadm: bool = False


@dataclass(frozen=True)
class Layout:
    """How a cluster's control plane is installed, and what cpkit may do with it.

    Code outside this package uses these fields and never compares the name. If no field says what you mean, add one.
    """

    name: str  # the value of cluster_layout, also in JSON output and in restore markers
    # cpkit installed the cluster, so the inventory defines its binaries, flags, certificates, and add-ons. Otherwise
    # the cluster was adopted, and the inventory only describes it.
    managed: bool
    read_only: bool  # cpkit never writes to the hosts
    static_pods: bool  # the Kubernetes control-plane components are static Pods, not systemd services
    etcd_static_pod: bool  # etcd is always a static Pod too
    reader: Literal["Services", "StaticPods", "Kubespray"]  # the agent's class that reads the components on a node
    kubelet_units: tuple[str, ...]  # the units on every Kubernetes node, without those of the network
    leaves: tuple[str, ...]  # a control-plane node's certificates, in the order in which they are renewed
    kubelet_leaf: str  # the kubelet's client certificate, which is a worker's only one
    upgrade: Upgrade
    remedies: Remedies
    pki_directory: str  # the certificate directory as it appears in the components' flags
    addon_checks: frozenset[str] = frozenset()  # checks of add-ons that cpkit did not install; no change waits for them
    unsupported: Mapping[Operation, str] = field(default_factory=dict)  # operation -> what to do instead
    why_unsupported: str = ""

    def supports(self, operation: Operation) -> bool:
        return operation not in self.unsupported
