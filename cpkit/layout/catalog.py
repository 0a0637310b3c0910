"""Look up a layout or a network by the name that an inventory or a snapshot stores."""

from cpkit.layout.kubeadm import KUBEADM, KUBEADM_EXTERNAL_ETCD
from cpkit.layout.kubespray import KUBESPRAY
from cpkit.layout.model import Layout
from cpkit.layout.native import NATIVE
from cpkit.layout.network import ADOPTED, FLANNEL, USER_CNI, Network

LAYOUTS = {layout.name: layout for layout in (NATIVE, KUBEADM, KUBESPRAY)}
NETWORKS = {network.name: network for network in (FLANNEL, USER_CNI)}


def find_layout(name: str, *, external_etcd: bool = False) -> Layout:
    return KUBEADM_EXTERNAL_ETCD if external_etcd and name == KUBEADM.name else LAYOUTS[name]


def find_network(layout: str, name: str) -> Network:
    """Return a cluster's network. In an adopted cluster, cluster_pod_network has no effect."""
    return NETWORKS[name] if LAYOUTS[layout].managed else ADOPTED
