"""Clusters that cpkit installs, with every component as a systemd service."""

from cpkit.layout.model import Group, Layout, Upgrade
from cpkit.layout.paths import PKI
from cpkit.layout.remedies import Remedies

ETCD = Group(
    "etcd",
    ("etcd",),
    "before the API servers that use it; the etcd leader goes last",
    "steps/etcd.yml",
    "last, because it was upgraded first; the etcd leader goes last",
)
API_SERVER = Group(
    "kube-apiserver",
    ("kube-apiserver",),
    "on all nodes before the controllers, which must not be newer than any API server",
    "steps/kube_apiserver.yml",
    "after the controllers, which must not be newer than any API server",
)
CONTROLLERS = Group(
    "the controllers",
    ("kube-controller-manager", "kube-scheduler"),
    "after all API servers",
    "steps/controllers.yml",
    "before the API servers, because controllers must not be newer than any of them",
)
# Replaces the first two groups in an upgrade that changes both.
ETCD_AND_API_SERVER = Group(
    "etcd and kube-apiserver",
    ("etcd", "kube-apiserver"),
    "in one restart per node, before the controllers; the etcd leader goes last",
    "steps/etcd_and_kube_apiserver.yml",
)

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
    upgrade=Upgrade(
        groups=(ETCD, API_SERVER, CONTROLLERS),
        stage_playbook="steps/binaries.yml",
        kubelet_playbook="steps/kubelets.yml",
        playbook="upgrade.yml",
        rollback_playbook="downgrade.yml",
    ),
    remedies=Remedies(),
    pki_directory=PKI,
)
