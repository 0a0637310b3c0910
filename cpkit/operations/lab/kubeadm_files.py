"""The files that a lab host needs before `kubeadm init` or `kubeadm join`."""

import json
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

from cpkit.inventory.cluster import Cluster, Node
from cpkit.inventory.validators import API_PORT
from cpkit.layout.network import host_port
from cpkit.versions import version_table

REGISTRY = "registry.k8s.io"
PAUSE = f"{REGISTRY}/pause:{version_table().pause}"
CONFIGURATION = "/root/kubeadm.yaml"
# Static Pods mount the Kubernetes binaries from here, because real images would take half a gigabyte.
PROGRAMS = "/root/programs"
COMPONENTS = {
    "apiServer": "kube-apiserver",
    "controllerManager": "kube-controller-manager",
    "scheduler": "kube-scheduler",
}
UNIFIED_CGROUPS = Path("/sys/fs/cgroup/cgroup.controllers").exists()
RUNTIME = f"""\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{PAUSE}"
  restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "/usr/lib/cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
  SystemdCgroup = {str(UNIFIED_CGROUPS).lower()}
"""
KUBELET = """\
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/bin/kubelet --config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \
  --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf $KUBELET_KUBEADM_ARGS"""
# kube-proxy runs as a service, because its image would need a whole distribution with nft.
KUBE_PROXY = """\
ExecStartPre=sysctl --write net.ipv4.ip_forward=1
ExecStart=/usr/bin/kube-proxy --kubeconfig=/etc/kubernetes/kubelet.conf --proxy-mode=nftables \
  --conntrack-max-per-core=0"""


@dataclass(frozen=True)
class KubeadmOptions:
    """Overrides for kubeadm's defaults, and the secrets that nodes use to join."""

    port: int = API_PORT  # the API servers' port, and the endpoint's if there is no load balancer
    settings: Mapping[str, Any] = field(default_factory=dict)  # fields of the ClusterConfiguration
    token: str = field(default_factory=lambda: f"{secrets.token_hex(3)}.{secrets.token_hex(8)}", repr=False)
    key: str = field(default_factory=lambda: secrets.token_hex(32), repr=False)


def node_files(cluster: Cluster, node: Node, options: KubeadmOptions) -> dict[str, str]:
    """Return a node's files by path. Pods are connected by a static route to each other node."""
    nodes = (*cluster.control_plane, *cluster.workers)
    ranges = dict(zip(nodes, cluster.spec.cluster_pod_cidr.subnets(new_prefix=24), strict=False))
    routes = [f"ExecStartPre=ip route replace {ranges[other]} via {other.address}" for other in nodes if other != node]
    return {
        "/etc/containerd/config.toml": RUNTIME,
        "/etc/cni/net.d/pods.conflist": _pod_network(ranges[node]),
        "/etc/systemd/system/kubelet.service": _unit(KUBELET),
        "/etc/systemd/system/kube-proxy.service": _unit(*routes, KUBE_PROXY),
        CONFIGURATION: _configuration(cluster, node, options),
    }


def _unit(*lines: str) -> str:
    return "\n".join(["[Service]", *lines, "Restart=always", "RestartSec=2", "[Install]", "WantedBy=multi-user.target"])


def _pod_network(addresses: IPv4Network) -> str:
    ipam = {"type": "host-local", "ranges": [[{"subnet": str(addresses)}]], "routes": [{"dst": "0.0.0.0/0"}]}
    return json.dumps({"cniVersion": "0.3.1", "name": "pods", "plugins": [{"type": "ptp", "ipam": ipam}]})


def _configuration(cluster: Cluster, node: Node, options: KubeadmOptions) -> str:
    """Return the configuration for `kubeadm init` on the first node, or for `kubeadm join` on the others."""
    version, endpoint = {"apiVersion": "kubeadm.k8s.io/v1beta4"}, host_port(cluster.endpoint.host, options.port)
    # A lab host shares the workstation's kernel and swap, and may be slow.
    own = {**version, "nodeRegistration": {"ignorePreflightErrors": ["all"]}, "timeouts": {"kubernetesAPICall": "4m"}}
    server = {
        "localAPIEndpoint": {"advertiseAddress": node.address, "bindPort": options.port},
        "certificateKey": options.key,
    }
    if node != cluster.control_plane[0]:
        token = {"apiServerEndpoint": endpoint, "token": options.token, "unsafeSkipCAVerification": True}
        role = {"controlPlane": server} if node.role == "control_plane" else {}
        return json.dumps({"kind": "JoinConfiguration", **own, **role, "discovery": {"bootstrapToken": token}})
    path = {"extraEnvs": [{"name": "PATH", "value": "/:/programs"}]}
    mount = {"name": "programs", "hostPath": PROGRAMS, "mountPath": "/programs", "readOnly": True}
    documents = (
        {"kind": "InitConfiguration", **own, **server, "bootstrapTokens": [{"token": options.token}]},
        {
            "kind": "ClusterConfiguration",
            **version,
            "kubernetesVersion": f"v{cluster.spec.kubernetes}",
            "controlPlaneEndpoint": endpoint,
            "networking": {"podSubnet": str(cluster.spec.cluster_pod_cidr)},
            "dns": {"imageTag": f"v{version_table().coredns}"},
            "proxy": {"disabled": True},
            "etcd": {"local": {**path, "imageTag": str(cluster.spec.etcd)}},
            **options.settings,
            **{name: {**path, "extraVolumes": [mount], **options.settings.get(name, {})} for name in COMPONENTS},
        },
        {
            "kind": "KubeletConfiguration",
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "cgroupDriver": "systemd" if UNIFIED_CGROUPS else "cgroupfs",
            **cluster.spec.kubelet_config,
        },
    )
    return "\n---\n".join(json.dumps(document) for document in documents)
