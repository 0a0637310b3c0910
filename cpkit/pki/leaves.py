"""A node's leaf certificates and kubeconfigs, and the rules for renewing them."""

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Literal

from cryptography.hazmat.primitives import hashes

from cpkit.layout.native import NATIVE
from cpkit.layout.network import host_port
from cpkit.layout.paths import PKI
from cpkit.pki.authorities import (
    BACKUP_KEY,
    CLUSTER_CA,
    SERVICE_ACCOUNT_PUBLIC,
    SHARED_FILES,
    SIGNING,
    Authorities,
    Held,
)
from cpkit.pki.certificates import (
    OTHER_CA,
    Authority,
    Profile,
    certificate_from_pem,
    certificate_to_pem,
    issue,
    key_from_pem,
    key_to_pem,
    misfit,
    new_key,
    profile_of,
)

ADMINS = "kubeadm:cluster-admins"
KUBELET_CLIENT = "kube-apiserver-kubelet-client"
# cpkit's own client, which the cluster_addons role lets read Nodes and Leases. Nodes from earlier releases lack it.
HEALTHCHECK_CLIENT = "healthcheck-client"
# The initial bindings, as arguments to `kubectl create clusterrolebinding`. They match kubeadm's.
ADMINS_BINDING = (ADMINS, "--clusterrole=cluster-admin", f"--group={ADMINS}")
KUBELET_CLIENT_BINDING = (
    "kubeadm:apiserver-kubelet-client",
    "--clusterrole=system:kubelet-api-admin",
    f"--user={KUBELET_CLIENT}",
)
ADMIN = "/etc/kubernetes/admin.conf"
AuthorityName = Literal["cluster", "etcd", "front_proxy"]
LEAF_NAMES = NATIVE.leaves
LEAVES = tuple(name for name in LEAF_NAMES if not name.endswith(".conf"))  # a kubeconfig embeds its certificate
KUBELET_CONF = "/etc/kubernetes/kubelet.conf"
CONTROLLERS = {"controller-manager": "system:kube-controller-manager", "scheduler": "system:kube-scheduler"}
DAY = 86400.0
SOON_DAYS = 90.0  # or a third of the certificate's lifetime, if that is less
RELOAD_INTERVAL = timedelta(minutes=6)  # API clients reload their certificate every 5 minutes
EXPIRED = "has expired"


@dataclass(frozen=True)
class NodeIdentity:
    """The names in a node's certificates, and the settings for issuing them."""

    name: str
    address: str
    endpoint_host: str
    endpoint_port: int
    service_address: str
    dns_domain: str
    extra_sans: tuple[str, ...]
    key_type: str
    leaf_days: int
    role: Literal["control_plane", "worker"] = "control_plane"
    managed: bool = True  # see Layout.managed
    kubelet: bool = True
    bound: bool = True  # KUBELET_CLIENT_BINDING exists, so the API server needs no admin group to reach kubelets


@dataclass(frozen=True)
class Leaf:
    name: str
    authority: AuthorityName
    profile: Profile
    owner: str = "root"  # the owner of the key file

    @property
    def path(self) -> str:
        return leaf_path(self.name)

    def signer(self, authorities: Authorities) -> Authority:
        signer: Authority = getattr(authorities, self.authority)
        return signer


def leaf_path(name: str) -> str:
    """Return the path of the file that holds a leaf certificate."""
    if name.endswith(".pem"):
        return f"/var/lib/kubelet/pki/{name}"
    return f"/etc/kubernetes/{name}" if name.endswith(".conf") else f"{PKI}/{name}.crt"


def key_path(certificate: str) -> str:
    """Return the path of a certificate's key, which may be the same file."""
    return re.sub(r"\.crt$", ".key", certificate)


def leaves_of(node: NodeIdentity) -> tuple[Leaf, ...]:
    """Return all of a node's leaf certificates, in the order of LEAF_NAMES."""
    # The kubelet serves with its client certificate, so that a handshake shows whether it has reloaded it. kube-proxy
    # and flannel use it too, because the API server lets a node modify only its own Node object.
    names = tuple(dict.fromkeys((node.name, node.address)))
    kubelet = Leaf("kubelet", "cluster", Profile(f"system:node:{node.name}", "system:nodes", sans=names, server=True))
    leaves = (kubelet,) if node.role == "worker" else _control_plane_leaves(node, kubelet)
    return tuple(leaf for leaf in leaves if node.kubelet or leaf is not kubelet)


def _control_plane_leaves(node: NodeIdentity, kubelet: Leaf) -> tuple[Leaf, ...]:
    member = tuple(dict.fromkeys(("localhost", node.name, node.address, "127.0.0.1", "::1")))
    service = "kubernetes.default.svc"
    names = ("kubernetes", "kubernetes.default", service, f"{service}.{node.dns_domain}", "localhost", node.name)
    addresses = (node.service_address, node.address, "127.0.0.1", node.endpoint_host, *node.extra_sans)
    api = tuple(dict.fromkeys((*names, *addresses)))

    # Controllers serve their client certificates, so that a handshake shows whether they have reloaded them.
    controllers = {name: Profile(user, sans=member, server=True) for name, user in CONTROLLERS.items()}
    return (
        Leaf("apiserver", "cluster", Profile("kube-apiserver", sans=api, server=True, client=False)),
        Leaf("apiserver-kubelet-client", "cluster", Profile(KUBELET_CLIENT, "" if node.bound else ADMINS)),
        Leaf("apiserver-etcd-client", "etcd", Profile("kube-apiserver-etcd-client")),
        Leaf("front-proxy-client", "front_proxy", Profile("front-proxy-client")),
        Leaf(HEALTHCHECK_CLIENT, "cluster", Profile(f"cpkit-{HEALTHCHECK_CLIENT}")),
        *(Leaf(name, "cluster", profile) for name, profile in controllers.items()),
        Leaf("etcd/server", "etcd", Profile(node.name, sans=member, server=True), owner="etcd"),
        Leaf("etcd/peer", "etcd", Profile(node.name, sans=member, server=True), owner="etcd"),
        Leaf("etcd/healthcheck-client", "etcd", Profile("kube-etcd-healthcheck-client")),
        kubelet,
        Leaf("admin.conf", "cluster", Profile("kubernetes-admin", ADMINS)),
    )


@dataclass(frozen=True)
class HeldLeaf:
    """A leaf certificate that is installed on a node. Times are seconds since the epoch."""

    name: str
    fingerprint: str
    not_before: float
    not_after: float
    misfit: str = ""  # why it must be reissued, if it must


@dataclass(frozen=True)
class Renewal:
    """Selects the certificates to renew.

    With a `target`, it selects exactly the certificates listed there that still have the listed fingerprints, so a
    resumed run renews nothing twice.
    """

    everything: bool = False
    only: frozenset[str] = frozenset()  # certificate names; empty selects any
    days: float | None = None  # renew certificates that expire within this many days; None for the default
    target: Mapping[str, str] | None = field(default=None)

    def reason(self, leaf: HeldLeaf, now: float) -> str:
        """Return why a certificate is renewed, or "" if it is kept."""
        if self.target is not None:
            return "as planned" if self.target.get(leaf.name) == leaf.fingerprint else ""
        if not self.touches(leaf.name):
            return ""
        if leaf.misfit:
            return leaf.misfit
        if self.everything or self.only:
            return "requested"
        left, third = leaf.not_after - now, (leaf.not_after - leaf.not_before) / 3
        limit = min(SOON_DAYS * DAY, third) if self.days is None else self.days * DAY
        return f"expires in {max(0.0, left) / DAY:.0f} days" if left < limit else ""

    def touches(self, name: str) -> bool:
        """Return whether this renewal may replace a certificate at all."""
        return name in self.target if self.target is not None else not self.only or name in self.only


MISFITS = Renewal(days=0)  # bootstrap renews only invalid certificates


@dataclass(frozen=True)
class NodeFile:
    path: str
    content: str
    mode: str = ""  # if empty, the existing mode and owner are kept
    owner: str = "root"


def mode_of(path: str) -> str:
    return "0644" if path.endswith((".crt", ".pub")) else "0600"


def node_files(node: NodeIdentity, authorities: Authorities, held: Held) -> tuple[NodeFile, ...]:
    """Return every PKI file of a node. Valid certificates are kept, so this is idempotent."""
    endpoint = f"https://{host_port(node.endpoint_host, node.endpoint_port)}"
    kubelet = [_kubeconfig_file(KUBELET_CONF, endpoint, f"system:node:{node.name}", "kubelet")] if node.kubelet else []
    if node.role == "worker":
        trusted = NodeFile(CLUSTER_CA[0], authorities.cluster.bundle_pem, "0644")
        return (trusted, *leaf_files(node, authorities, held), *kubelet)
    own = f"https://{host_port(node.address, 6443)}"
    return (
        *rotation_files(node, authorities, held, authorities.files()),
        *(_kubeconfig_file(_controller_path(name), own, user, name) for name, user in CONTROLLERS.items()),
        *kubelet,
    )


def rotation_files(
    node: NodeIdentity, authorities: Authorities, held: Held, handed: Mapping[str, str]
) -> tuple[NodeFile, ...]:
    """Return the CA files to install on a node, followed by its leaf certificates, reissued where necessary."""
    return (
        *(NodeFile(path, content, mode_of(path)) for path, content in handed.items()),
        NodeFile(SIGNING, authorities.cluster.certificate_pem, "0644"),
        *leaf_files(node, authorities, held),
    )


def leaf_files(
    node: NodeIdentity, authorities: Authorities, held: Held, renewal: Renewal = MISFITS
) -> tuple[NodeFile, ...]:
    """Return a node's leaf certificates with their keys, and the admin kubeconfig."""
    files: list[NodeFile] = []
    for leaf in leaves_of(node):
        if leaf.path == ADMIN:
            pair = embedded_credentials(held.get(ADMIN, ""))
        else:
            pair = held.get(leaf.path, ""), held.get(key_path(leaf.path), "")
        certificate, key = _keep_or_issue(*pair, leaf=leaf, authorities=authorities, node=node, renewal=renewal)
        files += pair_files(node, leaf, authorities.cluster.bundle_pem, certificate, key)
    return tuple(files)


def pair_files(node: NodeIdentity, leaf: Leaf, bundle: str, certificate: str, key: str) -> tuple[NodeFile, ...]:
    """Return a key and its certificate, to be written back to back because a service may reload between them."""
    if leaf.path == ADMIN:
        content = kubeconfig(
            server=f"https://{host_port(node.endpoint_host, node.endpoint_port)}",
            authority=f"certificate-authority-data: {encoded(bundle)}",
            user="kubernetes-admin",
            credentials=f"client-certificate-data: {encoded(certificate)}\n      client-key-data: {encoded(key)}",
        )
        return (NodeFile(ADMIN, content, "0600"),)
    return NodeFile(key_path(leaf.path), key, "0600", leaf.owner), NodeFile(leaf.path, certificate, "0644")


def held_paths() -> tuple[str, ...]:
    """Return the files that `node_files` needs from a node."""
    leaves = (f"{PKI}/{name}.{kind}" for name in LEAVES for kind in ("crt", "key"))
    return (*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC, BACKUP_KEY, *leaves, ADMIN)


def has_expired(held: Held, name: str) -> bool:
    """Return whether a certificate has expired, or will expire before its clients reload it."""
    certificate = certificate_from_pem(held.get(leaf_path(name), ""))
    return certificate is not None and certificate.not_valid_after_utc <= datetime.now(UTC) + RELOAD_INTERVAL


def uses_kubelets_as_administrator(held: Held) -> bool:
    """Return whether a node's API server connects to kubelets as a cluster admin, as in earlier releases."""
    certificate = certificate_from_pem(held.get(leaf_path("apiserver-kubelet-client"), ""))
    return certificate is not None and profile_of(certificate).organization == ADMINS


def super_admin(node: NodeIdentity, authorities: Authorities) -> str:
    """Return a `system:masters` kubeconfig, valid for one day, for the first request to a new cluster."""
    leaf = Leaf("admin.conf", "cluster", Profile("kubernetes-super-admin", "system:masters"))
    key = new_key(node.key_type)
    certificate = certificate_to_pem(issue(authorities.cluster, leaf.profile, key=key, days=1))
    return pair_files(node, leaf, authorities.cluster.bundle_pem, certificate, key_to_pem(key))[0].content


def _keep_or_issue(
    certificate: str, key: str, *, leaf: Leaf, authorities: Authorities, node: NodeIdentity, renewal: Renewal
) -> tuple[str, str]:
    """Return the existing pair or a new one. The key is reused if the certificate is only reissued to correct it."""
    signer, loaded = leaf.signer(authorities), certificate_from_pem(certificate)
    try:
        current = key_from_pem(key)
    except ValueError:
        current = None
    fresh = current or new_key(node.key_type)
    if loaded and current:
        mark, problem = loaded.fingerprint(hashes.SHA256()).hex(), misfit(loaded, leaf.profile, signer, current)
        span = loaded.not_valid_before_utc.timestamp(), loaded.not_valid_after_utc.timestamp()
        if not renewal.reason(HeldLeaf(leaf.name, mark, *span, problem), datetime.now(UTC).timestamp()):
            return certificate if problem else signer.with_chain(loaded), key
        if problem in {"", OTHER_CA} or renewal.target is not None:
            fresh = new_key(node.key_type)
    elif not renewal.touches(leaf.name):
        return certificate, key
    return signer.with_chain(issue(signer, leaf.profile, key=fresh, days=node.leaf_days)), key_to_pem(fresh)


def _kubeconfig_file(path: str, server: str, user: str, leaf: str) -> NodeFile:
    """Return a kubeconfig that refers to its certificates by path, so that renewing them does not change it."""
    content = kubeconfig(
        server=server,
        authority=f"certificate-authority: {PKI}/ca.crt",
        user=user,
        credentials=f"client-certificate: {PKI}/{leaf}.crt\n      client-key: {PKI}/{leaf}.key",
    )
    return NodeFile(path, content, "0600")


def _controller_path(name: str) -> str:
    # Not NAME.conf: `kubeadm certs check-expiration` fails on such a file if it embeds no certificate.
    return f"/etc/kubernetes/{name}.kubeconfig"


def kubeconfig(*, server: str, authority: str, user: str, credentials: str) -> str:
    return f"""\
apiVersion: v1
kind: Config
clusters:
  - name: kubernetes
    cluster:
      server: {server}
      {authority}
users:
  - name: {user}
    user:
      {credentials}
contexts:
  - name: {user}@kubernetes
    context:
      cluster: kubernetes
      user: {user}
current-context: {user}@kubernetes
"""


def embedded_credentials(kubeconfig: str) -> tuple[str, str]:
    """Return the client certificate and key embedded in a kubeconfig, or two empty strings."""
    embedded = dict(re.findall(r"(client-certificate|client-key)-data: (\S+)", kubeconfig))
    try:
        certificate, key = (base64.b64decode(embedded[name]).decode() for name in ("client-certificate", "client-key"))
    except (KeyError, ValueError):
        return "", ""
    return certificate, key


def encoded(text: str) -> str:
    """Encode text as base64, for embedding in a kubeconfig."""
    return base64.b64encode(text.encode()).decode()
