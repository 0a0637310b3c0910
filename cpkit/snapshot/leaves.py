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
    """A certificate to renew, as it is now; fingerprint and serial are empty if there is none."""

    node: str
    name: str
    fingerprint: str
    serial: str
    why: str


@dataclass(frozen=True)
class RenewalTarget:
    """What a run renews: node -> leaf. Nodes that did not answer are left out."""

    nodes: Mapping[str, Mapping[str, DueLeaf]]

    @property
    def leaves(self) -> tuple[DueLeaf, ...]:
        return tuple(due for leaves in self.nodes.values() for due in leaves.values())

    def variables(self) -> dict[str, dict[str, str]]:
        """The variable `certificates_target` of the playbooks."""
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
        """The part that is not renewed yet."""
        return RenewalTarget(
            {
                node: {name: due for name, due in leaves.items() if not is_renewed(snapshot.nodes[node], due)}
                for node, leaves in self.nodes.items()
                if node in snapshot.nodes
            }
        )

    def over(self, other: "RenewalTarget") -> "RenewalTarget":
        """Both targets; where they name the same leaf, this one counts."""
        names = sorted({*self.nodes, *other.nodes})
        return RenewalTarget({node: {**other.nodes.get(node, {}), **self.nodes.get(node, {})} for node in names})


def unread_nodes(snapshot: Snapshot) -> dict[str, str]:
    """The control-plane nodes that did not tell what they hold, and why."""
    found = {}
    for name, facts in snapshot.control_plane.items():
        missing = facts.host.missing if facts.host else {"": facts.error}
        if why := next((missing[each] for each in ("", "rotation", "certificates") if each in missing), ""):
            found[name] = why
    return found


def due_leaves(cluster: Cluster, snapshot: Snapshot, renewal: Renewal) -> RenewalTarget:
    """Find the certificates that are to be renewed, on every node that answered."""
    found = {}
    for node, facts in {**snapshot.control_plane, **snapshot.workers}.items():
        if facts.host is None or "certificates" in facts.host.missing:
            continue
        leaves = _wanted_leaves(cluster, facts, snapshot.taken)
        reasons = {name: _reason(facts, name, profile, renewal, snapshot.taken) for name, profile in leaves.items()}
        due = {name: (why, _find_certificate(facts, name)) for name, why in reasons.items() if why}
        found[node] = {
            name: DueLeaf(node, name, held.fingerprint if held else "", held.serial if held else "", why)
            for name, (why, held) in due.items()
        }
    return RenewalTarget(found)


def _wanted_leaves(cluster: Cluster, facts: NodeFacts, now: float) -> dict[str, Profile | None]:
    """The certificates of a node by name, and what each is to say. Those of kubeadm's say what they said before."""
    if cluster.layout.managed:
        return {leaf.name: leaf.profile for leaf in leaves_of(node_identity(cluster, facts))}
    elsewhere = ETCD_CA[0] if cluster.external_members else ""
    names = [name for name in cluster.layout.leaves if ca_file_of(leaf_path(name)) != elsewhere]
    held = {name: _find_certificate(facts, name) for name in names}
    there = {name: each for name, each in held.items() if each and not each.error}
    return {name: None for name, each in there.items() if not renews_itself(name, each.not_after, now)}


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
    """Why a certificate is to be renewed; empty if it is not."""
    held = _find_certificate(facts, name)
    if held is None or held.error:
        return ("cannot be read" if held else "is missing") if renewal.touches(name) else ""
    misfit = _misfit(held, wanted, now)
    return renewal.reason(HeldLeaf(name, held.fingerprint, held.not_before, held.not_after, misfit), now)


def _misfit(held: Certificate, wanted: Profile | None, now: float) -> str:
    if held.signed_by != ca_file_of(held.path):
        return OTHER_CA
    if held.not_after <= now:
        return EXPIRED
    if held.not_before > now:
        return "is not valid yet"
    if held.key != "match":
        return "does not match its key"
    return difference(held.profile, wanted) if held.profile and wanted else ""


def _find_certificate(facts: NodeFacts, name: str) -> Certificate | None:
    return next((each for each in facts.certificates if each.path == leaf_path(name)), None)


def is_renewed(facts: NodeFacts, due: DueLeaf) -> bool:
    held = _find_certificate(facts, due.name)
    return held is not None and not held.error and held.fingerprint != due.fingerprint


def leaf_serials(target: RenewalTarget, snapshot: Snapshot) -> tuple[tuple[DueLeaf, str], ...]:
    """Every certificate of a target, with its serial now."""
    found = ((due, _find_certificate(snapshot.nodes[due.node], due.name)) for due in target.leaves)
    return tuple((due, held.serial if held else "") for due, held in found)
