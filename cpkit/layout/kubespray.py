"""Adopted Kubespray clusters. Kubespray runs kubeadm, so this is the kubeadm layout with the differences below."""

from dataclasses import replace

from cpkit.layout.kubeadm import KUBEADM
from cpkit.layout.paths import CONFIG
from cpkit.layout.remedies import KubesprayRemedies

KUBESPRAY = replace(
    KUBEADM,
    name="kubespray",
    read_only=True,
    etcd_static_pod=False,  # by default, it is a systemd service
    reader="Kubespray",
    remedies=KubesprayRemedies(),
    pki_directory=f"{CONFIG}/ssl",
    unsupported={
        **KUBEADM.unsupported,
        "change-nodes": "Kubespray's scale.yml for a new worker, cluster.yml for the control plane, or remove-node.yml",
        "reconfigure": "Kubespray's upgrade-cluster.yml",
        "reset": "Kubespray's reset.yml",
        "restore": "Kubespray's recover-control-plane.yml, as described in docs/backup.md",
        "rotate-certs": "Kubespray's k8s-certs-renew.sh, on one control-plane node at a time",
        "upgrade": "Kubespray's upgrade-cluster.yml",
    },
    why_unsupported="the next Kubespray run would undo changes made by cpkit",
)
