"""Clusters that cpkit installs, with every component as a systemd service."""

from cpkit.layout.model import Layout
from cpkit.layout.paths import PKI
from cpkit.layout.remedies import Remedies

NATIVE = Layout(
    name="cpkit",
    managed=True,
    read_only=False,
    static_pods=False,
    etcd_static_pod=False,
    reader="Services",
    kubelet_units=("containerd", "kubelet"),
    leaves=(
        "apiserver",
        "apiserver-kubelet-client",
        "apiserver-etcd-client",
        "front-proxy-client",
        "healthcheck-client",
        "controller-manager",
        "scheduler",
        "etcd/server",
        "etcd/peer",
        "etcd/healthcheck-client",
        "kubelet",
        "admin.conf",
    ),
    kubelet_leaf="kubelet",
    remedies=Remedies(),
    pki_directory=PKI,
)
