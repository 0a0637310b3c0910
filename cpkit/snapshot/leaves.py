"""Find the leaf certificates in a snapshot that are due for renewal."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from cpkit.inventory.cluster import Cluster, Node
from cpkit.pki.authorities import ETCD_CA, ca_file_of
from cpkit.pki.certificates import OTHER_CA, Profile, difference
from cpkit.pki.kubeadm import renews_itself
from cpkit.pki.leaves import EXPIRED, HeldLeaf, NodeIdentity, Renewal, leaf_path, leaves_of
from cpkit.snapshot.model import Certificate, NodeFacts, Snapshot


@dataclass(frozen=True)
class DueLeaf:
    """A certificate that is due for renewal. The fingerprint and the serial are empty if it is missing."""

    node: str
    name: str
    fingerprint: str
    serial: str
    why: str


@dataclass(frozen=True)
class RenewalTarget:
    """The certificates that a run renews, by node and name. Unreachable nodes are omitted."""

    nodes: Mapping[str, Mapping[str, DueLeaf]]

    @property
    def leaves(self) -> tuple[DueLeaf, ...]:
        return tuple(due for leaves in self.nodes.values() for due in leaves.values())

    def variables(self) -> dict[str, dict[str, str]]:
        """Return the playbooks' `certificates_target` variable."""
        return {node: {name: due.fingerprint for name, due in leaves.items()} for node, leaves in self.nodes.items()}

    def to_journal(self) -> dict[str, Any]:
        return {
            node: {name: [due.fingerprint, due.serial, due.why] for name, due in leaves.items()}
            for node, leaves in self.nodes.items()
        }

    @classmethod
    def from_journal(cls, nodes: Mapping[str, Any]) -> "RenewalTarget":
        return cls({node: {name: DueLeaf(node, name, *due) for name, due in nodes[node].items()} for node in nodes})

    def left(self, snapshot: Snapshot) -> "RenewalTarget":
        """Return the certificates that are not renewed yet."""
        return RenewalTarget(
            {
                node: {name: due for name, due in leaves.items() if not is_renewed(snapshot.nodes[node], due)}
                for node, leaves in self.nodes.items()
                if node in snapshot.nodes
            }
        )

    def over(self, other: "RenewalTarget") -> "RenewalTarget":
        """Merge two targets. For a certificate that is in both, this one takes precedence."""
        names = sorted({*self.nodes, *other.nodes})
        return RenewalTarget({node: {**other.nodes.get(node, {}), **self.nodes.get(node, {})} for node in names})


def unread_nodes(snapshot: Snapshot) -> dict[str, str]:
    """List the control-plane nodes whose certificates could not be read, with the reason."""
    reasons = {}
    for name, facts in snapshot.control_plane.items():
        missing = facts.host.missing if facts.host else {"": facts.error}
        if reason := next((missing[fact] for fact in ("", "rotation", "certificates") if fact in missing), ""):
            reasons[name] = reason
    return reasons


def due_leaves(cluster: Cluster, snapshot: Snapshot, renewal: Renewal) -> RenewalTarget:
    """Find the certificates that are due for renewal on every reachable node."""
    nodes = {}
    for node, facts in {**snapshot.control_plane, **snapshot.workers}.items():
        if facts.host is None or "certificates" in facts.host.missing:
            continue
        leaves = _wanted_leaves(cluster, facts, snapshot.taken)
        reasons = {name: _reason(facts, name, profile, renewal, snapshot.taken) for name, profile in leaves.items()}
        due = {name: (why, _find_certificate(facts, name)) for name, why in reasons.items() if why}
        nodes[node] = {
            name: DueLeaf(node, name, current.fingerprint if current else "", current.serial if current else "", why)
            for name, (why, current) in due.items()
        }
    return RenewalTarget(nodes)


def _wanted_leaves(cluster: Cluster, facts: NodeFacts, now: float) -> dict[str, Profile | None]:
    """Return the desired profile of each certificate. In kubeadm clusters it is None, which keeps the current one."""
    if cluster.layout.managed:
        return {leaf.name: leaf.profile for leaf in leaves_of(node_identity(cluster, facts))}
    external_ca = ETCD_CA[0] if cluster.external_members else ""
    names = [name for name in cluster.layout.leaves if ca_file_of(leaf_path(name)) != external_ca]
    valid = {name: leaf for name in names if (leaf := _find_certificate(facts, name)) and not leaf.error}
    return {name: None for name, leaf in valid.items() if not renews_itself(name, leaf.not_after, now)}


def node_identity(cluster: Cluster, node: Node | NodeFacts) -> NodeIdentity:
    spec, host = cluster.spec, node.host if isinstance(node, NodeFacts) else None
    return NodeIdentity(
        role="worker" if node.role == "worker" else "control_plane",
        name=node.name,
        address=node.address,
        endpoint_host=cluster.endpoint.host,
        endpoint_port=cluster.endpoint.port,
        service_address=cluster.service_address,
        dns_domain=spec.cluster_dns_domain,
        extra_sans=spec.cluster_extra_sans,
        key_type=spec.pki_key_type,
        leaf_days=spec.pki_leaf_days,
        kubelet=not (host and host.without_kubelet),
    )


def _reason(facts: NodeFacts, name: str, wanted: Profile | None, renewal: Renewal, now: float) -> str:
    """Return why a certificate is due for renewal, or "" if it is not."""
    current = _find_certificate(facts, name)
    if current is None or current.error:
        return ("cannot be read" if current else "is missing") if renewal.touches(name) else ""
    misfit = _misfit(current, wanted, now)
    return renewal.reason(HeldLeaf(name, current.fingerprint, current.not_before, current.not_after, misfit), now)


def _misfit(current: Certificate, wanted: Profile | None, now: float) -> str:
    if current.signed_by != ca_file_of(current.path):
        return OTHER_CA
    if current.not_after <= now:
        return EXPIRED
    if current.not_before > now:
        return "is not valid yet"
    if current.key != "match":
        return "does not match its key"
    return difference(current.profile, wanted) if current.profile and wanted else ""


def _find_certificate(facts: NodeFacts, name: str) -> Certificate | None:
    return next((certificate for certificate in facts.certificates if certificate.path == leaf_path(name)), None)


def is_renewed(facts: NodeFacts, due: DueLeaf) -> bool:
    current = _find_certificate(facts, due.name)
    return current is not None and not current.error and current.fingerprint != due.fingerprint


def leaf_serials(target: RenewalTarget, snapshot: Snapshot) -> tuple[tuple[DueLeaf, str], ...]:
    """Pair each certificate of a target with its current serial."""
    pairs = ((due, _find_certificate(snapshot.nodes[due.node], due.name)) for due in target.leaves)
    return tuple((due, current.serial if current else "") for due, current in pairs)
