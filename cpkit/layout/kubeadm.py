"""Adopted kubeadm clusters. cpkit renews their certificates, upgrades them with kubeadm, and restores their etcd."""

from dataclasses import replace

from cpkit.layout.model import COMPONENTS, KUBERNETES, Group, Layout, Upgrade
from cpkit.layout.paths import PKI
from cpkit.layout.remedies import MANUAL_CA_ROTATION, ExternalEtcdRemedies, KubeadmRemedies

TASKS = "https://kubernetes.io/docs/tasks/administer-cluster"
CONTROL_PLANE = Group(
    "the control plane",
    COMPONENTS,
    "kubeadm upgrades all components of a node together; the etcd leader goes last",
    "steps/kubeadm_control_plane.yml",
)

KUBEADM = Layout(
    name="kubeadm",
    managed=False,
    read_only=False,
    static_pods=True,
    etcd_static_pod=True,
    reader="StaticPods",
    kubelet_units=("kubelet",),
    leaves=(
        "apiserver",
        "apiserver-kubelet-client",
        "apiserver-etcd-client",
        "front-proxy-client",
        "etcd/server",
        "etcd/peer",
        "etcd/healthcheck-client",
        "controller-manager.conf",
        "scheduler.conf",
        "admin.conf",
        "super-admin.conf",
        "kubelet-client-current.pem",
    ),
    kubelet_leaf="kubelet-client-current.pem",
    upgrade=Upgrade(
        groups=(CONTROL_PLANE,),
        stage_playbook="steps/kubeadm_prepare.yml",
        kubelet_playbook="steps/kubeadm_kubelets.yml",
        playbook="kubeadm_upgrade.yml",
        by_kubeadm=True,
    ),
    remedies=KubeadmRemedies(),
    pki_directory=PKI,
    addon_checks=frozenset({"dns.answers"}),
    unsupported={
        "bootstrap": "cpkit health",
        "change-nodes": "kubeadm join on a new node, or kubeadm reset on a node that you remove",
        "external-ca": "kubeadm certs generate-csr, on a control-plane node",
        "operator": "run cpkit from cron, as described in docs/backup.md",
        "plan": "kubeadm upgrade diff, on a control-plane node",
        "reconfigure": f"{TASKS}/kubeadm/kubeadm-reconfigure/",
        "reset": "kubeadm reset, on each node",
        "rollback": "restore a backup manually, as described in docs/backup.md",
        "rotate-ca": f"rotate the CAs manually: {MANUAL_CA_ROTATION}",
        "rotate-encryption-key": f"{TASKS}/encrypt-data/#rotating-a-decryption-key",
    },
    why_unsupported="this command supports only cpkit-managed clusters",
)

WITHOUT_ETCD = replace(CONTROL_PLANE, components=KUBERNETES, why="the external etcd is not changed")
KUBEADM_EXTERNAL_ETCD = replace(
    KUBEADM, upgrade=replace(KUBEADM.upgrade, groups=(WITHOUT_ETCD,)), remedies=ExternalEtcdRemedies()
)
