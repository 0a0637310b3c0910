"""Renew leaf certificates in a rolling pass, and check that the new ones are in use."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from cpkit.change.rolling import GATE_TIMEOUT, Pass
from cpkit.inventory.cluster import Cluster
from cpkit.pki.leaves import LEAF_NAMES, Renewal
from cpkit.snapshot.collect import collect_until
from cpkit.snapshot.leaves import RenewalTarget, is_renewed, unread_nodes
from cpkit.snapshot.model import Snapshot

ROTATE_PLAYBOOK = "rotate_certs.yml"
WORKERS_PLAYBOOK = "steps/worker_certs.yml"
# Problems that a renewal fixes do not block it. An unexpected CA does.
FIXED_BY_ROTATION = frozenset({"certs.present", "certs.valid", "certs.chain", "certs.keys", "certs.names"})


def collect_from_all(cluster: Cluster) -> Snapshot:
    """Collect snapshots until every control-plane node reports its certificates. On timeout, return the last one."""
    return collect_until(cluster, lambda snapshot: not unread_nodes(snapshot), timeout=GATE_TIMEOUT)


def renewal_pass(target: RenewalTarget) -> Pass:
    """Build the pass that renews a target's certificates. A node is done once its old copies are removed too."""

    def done(snapshot: Snapshot, node: str) -> bool:
        facts = snapshot.nodes[node]
        copies = facts.host is not None and facts.host.kept
        return not copies and all(is_renewed(facts, due) for due in target.nodes.get(node, {}).values())

    variables = {"certificates_target": target.variables()}
    return Pass("Renew certificates", ROTATE_PLAYBOOK, done, variables, fixes=FIXED_BY_ROTATION)


def on_workers(change: Pass, workers: Sequence[str], control_plane: Iterable[str]) -> Pass:
    """Adapt a certificate pass to workers. They need no restart, so all are changed at once."""
    return replace(
        change, playbook=WORKERS_PLAYBOOK, hosts=tuple(workers), include=tuple(control_plane), batch=len(workers)
    )


@dataclass(frozen=True)
class RotateCertsOptions:
    renewal: Renewal
    dry_run: bool = False
    allow_degraded: bool = False
    kubeconfig: Path | None = None
    merge: bool = False

    @property
    def choice(self) -> dict[str, object]:
        """The user's selection, for the journal."""
        return {"all": self.renewal.everything, "only": sorted(self.renewal.only), "days": self.renewal.days}


def format_leaves(names: list[str]) -> str:
    return f"all {len(LEAF_NAMES)} certificates" if len(names) == len(LEAF_NAMES) else ", ".join(names)
