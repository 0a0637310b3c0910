"""Answer whether a node is safe to take down, or whether it is back."""

from dataclasses import dataclass
from time import monotonic
from typing import Literal

from cpkit.errors import Exit, require_known
from cpkit.health.checks import CHECKS, Finding, exit_code, group_findings
from cpkit.health.gate import gate_after, gate_before
from cpkit.health.kubelets import unready_nodes
from cpkit.inventory.cluster import Cluster
from cpkit.snapshot.collect import collect, collect_again
from cpkit.snapshot.model import Snapshot
from cpkit.waiting import wait_for

MAY_NOT = "must stay up"
FRESH = 5.0  # seconds for which a gate relies on its last reading of etcd and the other hosts


@dataclass(frozen=True)
class Question:
    """The gate to run for one node."""

    stage: Literal["before", "after"]
    node: str
    wait: float = 0.0  # seconds to wait for the gate to open
    allow_degraded: bool = False
    ignore: frozenset[str] = frozenset()
    pods: bool = False  # whether kubelets count too; control-plane changes do not need them


def ask_gate(cluster: Cluster, question: Question) -> tuple[Finding, ...]:
    """Wait for a gate to open, and return its last findings."""
    names = dict.fromkeys([*(node.name for node in cluster.nodes), *cluster.members])
    require_known([question.node], names, "a node in the inventory")
    require_known(question.ignore, CHECKS, "a check")
    snapshot: Snapshot | None = None
    findings: tuple[Finding, ...] = ()
    stale_at = 0.0

    def poll() -> tuple[Finding, ...]:
        nonlocal snapshot, findings, stale_at
        # Reading every host at each poll would take CPU time from the component that is starting.
        hosts = hosts_to_poll(cluster, question.node, findings) if question.stage == "after" else None
        if snapshot and hosts and monotonic() < stale_at:
            snapshot = collect_again(cluster, snapshot, hosts)
        else:
            snapshot, stale_at = collect(cluster), monotonic() + FRESH
        findings = _judge(snapshot, question)
        return findings

    return wait_for(poll, lambda latest: not any(finding.blocks for finding in latest), timeout=question.wait)


def hosts_to_poll(cluster: Cluster, node: str, findings: tuple[Finding, ...]) -> set[str] | None:
    """Name the hosts whose facts can clear these findings, or None if that takes the whole cluster and etcd."""
    hosts = {node}
    for finding in (finding for finding in findings if finding.blocks):
        if finding.check.startswith("lb."):
            hosts.update(balancer.name for balancer in cluster.load_balancers)
        elif finding.check.startswith("etcd.") or CHECKS[finding.check].scope == "cluster":
            return None
    return hosts


def _judge(snapshot: Snapshot, question: Question) -> tuple[Finding, ...]:
    node, ignore = question.node, question.ignore
    if question.stage == "after":
        return gate_after(snapshot, node, ignore=ignore, pods=question.pods)
    findings = gate_before(snapshot, node, allow_degraded=question.allow_degraded, ignore=ignore)
    if not question.pods or node not in snapshot.workers or question.allow_degraded:
        return findings
    unready = unready_nodes(snapshot, snapshot.workers.keys() - {node})
    return findings + tuple(finding for finding in unready if finding.check not in ignore)


def format_gate_answer(question: Question, findings: tuple[Finding, ...]) -> str:
    """Describe a gate's result, with the findings that keep it closed."""
    words = {
        "before": {Exit.OK: "is safe to take down", Exit.REFUSED: MAY_NOT, Exit.UNKNOWN: MAY_NOT},
        "after": {Exit.OK: "is back", Exit.REFUSED: "is not back", Exit.UNKNOWN: "may not be back"},
    }
    code = exit_code(findings)
    lines = [f"{question.node} {words[question.stage][code]}"]
    shown = [one for one in findings if one.blocks or (code == Exit.OK and one.check == "gate.floor")]
    for group in group_findings(shown):
        first = group[0]
        where = f"{first.node}: " if first.node not in {"", question.node} else ""
        more = f" and {len(group) - 1} more" if len(group) > 1 else ""
        lines.append(f"  {first.check}{more}: {where}{first.text}")
        if first.hint:
            lines.append(f"    {first.hint}")
    return "\n".join(lines)
