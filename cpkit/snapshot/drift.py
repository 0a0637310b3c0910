"""Find manual edits to the files that `kubeadm upgrade` rewrites: the manifests and the kubelet's config.yaml."""

import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from cpkit.layout.model import COMPONENTS
from cpkit.layout.network import host_port
from cpkit.layout.paths import KUBELET_CONFIG, MANIFESTS, PKI
from cpkit.snapshot.agent.kubeadm_render import render_upgrade
from cpkit.snapshot.edits import Edit, find_edits, kubelet_settings, pod_settings
from cpkit.snapshot.manifests import etcd_storage, parse_container, parse_document
from cpkit.snapshot.remote import run_agent
from cpkit.ssh import Connection

INSTANCE_CONFIG = "/var/lib/kubelet/instance-config.yaml"
ADVERTISED = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint"
ANY_ADDRESS = "192.0.2.1:6443"  # kubeadm requires one even to render a worker's files; it is never contacted
TIMEOUT = 60.0  # seconds


@dataclass(frozen=True)
class ConfigMap:
    """The document in one of kubeadm's ConfigMaps."""

    text: str = field(default="", repr=False)
    modified: float = 0.0  # seconds since the epoch


@dataclass(frozen=True)
class KubeadmConfig:
    """What kubeadm generates a node's files from."""

    cluster: ConfigMap = ConfigMap()  # kubeadm-config
    kubelet: ConfigMap = ConfigMap()  # kubelet-config


@dataclass(frozen=True)
class Rewrite:
    """Which files an upgrade rewrites on a node, and with which patches."""

    etcd: bool = True
    control_plane: bool = True
    kubelet: bool = True
    patches: str = ""


@dataclass(frozen=True)
class Difference:
    """What an upgrade would remove (-) and add (+), under diff headers for each file; or why that is unknown."""

    text: str = ""
    error: str = ""


@dataclass(frozen=True)
class Rendering:
    """The result of the agent's `render_upgrade`."""

    rendered: Mapping[str, str] = field(default_factory=dict, repr=False)  # by file name
    unpatched: Mapping[str, str] = field(default_factory=dict, repr=False)
    actual: Mapping[str, str] = field(default_factory=dict, repr=False)  # by path
    modified: Mapping[str, float] = field(default_factory=dict)
    external_ca: bool = False
    error: str = ""


def render_files(connection: Connection, config: KubeadmConfig, rewrite: Rewrite, api_server: str) -> Rendering:
    """Have the node's kubeadm render its files; `api_server` is that manifest, or "" on a worker."""
    cluster = parse_document(config.cluster.text)
    if not cluster or (rewrite.kubelet and not config.kubelet.text):
        return Rendering(error=f"the ConfigMap {'kubelet' if cluster else 'kubeadm'}-config is missing or invalid")
    cluster = {**cluster, "certificatesDir": cluster.get("certificatesDir") or PKI}
    address, _, port = _advertised(api_server).rpartition(":")
    init = {
        "apiVersion": cluster.get("apiVersion"),
        "kind": "InitConfiguration",
        "nodeRegistration": {"name": connection.node.name, "criSocket": "unix:///run/containerd/containerd.sock"},
        "localAPIEndpoint": {"advertiseAddress": address.strip("[]"), "bindPort": int(port)},
    }
    documents = [init, cluster, *([parse_document(config.kubelet.text)] if rewrite.kubelet else [])]
    phases = {"etcd local": rewrite.etcd, "control-plane all": rewrite.control_plane, "kubelet-start": rewrite.kubelet}
    call = partial(
        render_upgrade,
        documents=documents,
        phases=[phase for phase, wanted in phases.items() if wanted],
        patches=rewrite.patches,
        paths=[*(f"{MANIFESTS}/{component}.yaml" for component in COMPONENTS), KUBELET_CONFIG, INSTANCE_CONFIG],
    )
    return run_agent(connection, call, Rendering, timeout=TIMEOUT)


def _advertised(api_server: str) -> str:
    """The API server's ADDRESS:PORT. An upgrade takes it from an annotation, whatever the flags say."""
    server = parse_container(api_server, "kube-apiserver")
    annotations = (parse_document(api_server).get("metadata") or {}).get("annotations") or {}
    candidates = (
        str(annotations.get(ADVERTISED)),
        host_port(server.flag("advertise-address"), server.flag("secure-port")),
    )
    return next((text for text in candidates if text.rpartition(":")[2].isdecimal()), ANY_ADDRESS)


def compare(rendering: Rendering, config: KubeadmConfig) -> Difference:
    """List what the rendered files would change in the real ones."""
    lines = []
    for path, text in rendering.actual.items():
        if text and path != INSTANCE_CONFIG and posixpath.basename(path) in rendering.rendered:
            edits = [line for edit in _edits(path, rendering, config) for line in edit.lines]
            lines += [f"--- {path}", "+++ kubeadm", *edits] if edits else []
    return Difference("".join(f"{line}\n" for line in lines), rendering.error)


def _edits(path: str, rendering: Rendering, config: KubeadmConfig) -> Iterator[Edit]:
    name, is_kubelet = posixpath.basename(path), path == KUBELET_CONFIG
    settings, source = (kubelet_settings, config.kubelet) if is_kubelet else (pod_settings, config.cluster)
    instance = kubelet_settings(rendering.actual[INSTANCE_CONFIG]) if is_kubelet else {}  # an upgrade applies it last
    rendered, unpatched = ({**settings(files[name]), **instance} for files in (rendering.rendered, rendering.unpatched))
    actual, unknown = settings(rendering.actual[path]), [*_not_rendered(rendering, config)]
    predates_config = rendering.modified.get(path, 0.0) < source.modified
    for edit in find_edits(actual, rendered):
        # A new patch, or an addition to the ConfigMap, has just not reached the node yet.
        configured = not edit.setting.startswith("-") or edit.setting.lstrip("-") in source.text
        pending = edit.actual == unpatched.get(edit.setting, ()) or (predates_config and configured and not edit.actual)
        if not pending and not any(word in edit.setting for word in unknown):
            yield edit


def _not_rendered(rendering: Rendering, config: KubeadmConfig) -> Iterator[str]:
    """Settings that a real upgrade takes from the node, and a dry run does not."""
    if not rendering.actual[INSTANCE_CONFIG]:
        yield "containerRuntimeEndpoint"
    if rendering.external_ca:
        yield from ("--cluster-signing-cert-file", "--cluster-signing-key-file")
    if (parse_document(config.cluster.text).get("featureGates") or {}).get("RootlessControlPlane"):
        yield "securityContext"


def data_dir_after_upgrade(rendering: Rendering, config: KubeadmConfig) -> str:
    """The directory on the host that etcd would start from; "" if etcd is external or that is unknown."""
    if "etcd.yaml" in rendering.rendered:  # patches may have moved it
        return etcd_storage(rendering.rendered["etcd.yaml"]).data_dir
    etcd = parse_document(config.cluster.text).get("etcd") or {}
    return str((etcd.get("local") or {}).get("dataDir") or "")
