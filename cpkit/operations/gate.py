"""Say whether a node may go down, and whether it is back."""

from dataclasses import dataclass
from typing import Literal

from cpkit.errors import Exit, require_known
from cpkit.health.checks import CHECKS, Finding, exit_code, group_findings, wait_until_healthy
from cpkit.health.gate import gate_after, gate_before
from cpkit.health.kubelets import unready_nodes
from cpkit.inventory.cluster import Cluster
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot

MAY_NOT = "must stay up"


@dataclass(frozen=True)
class Question:
    """What is asked of one node."""

    stage: Literal["before", "after"]
    node: str
    wait: float = 0.0  # seconds to keep looking until the answer is yes
    allow_degraded: bool = False
    ignore: frozenset[str] = frozenset()
    pods: bool = False  # whether kubelets count as well; a change of the control plane goes on without them


def ask_gate(cluster: Cluster, asked: Question) -> tuple[Finding, ...]:
    """The findings of the last look; UsageError when there is no such node or check."""
    names = dict.fromkeys([*(node.name for node in cluster.nodes), *cluster.members])
    require_known([asked.node], names, "a node of the inventory")
    require_known(asked.ignore, CHECKS, "a check")

    def judge(snapshot: Snapshot) -> tuple[Finding, ...]:
        if asked.stage == "before":
            found = gate_before(snapshot, asked.node, allow_degraded=asked.allow_degraded, ignore=asked.ignore)
            others = asked.node in snapshot.workers and not asked.allow_degraded
            wanted = snapshot.workers.keys() - {asked.node} if others else set()
        else:
            found = gate_after(snapshot, asked.node, ignore=asked.ignore)
            wanted = {asked.node} - snapshot.load_balancers.keys()
        unready = unready_nodes(snapshot, wanted) if asked.pods else []
        return found + tuple(each for each in unready if each.check not in asked.ignore)

    return wait_until_healthy(lambda: collect(cluster), judge, deadline=asked.wait)[1]


def format_gate_answer(asked: Question, findings: tuple[Finding, ...]) -> str:
    """The answer in words, and what speaks against it."""
    words = {
        "before": {Exit.OK: "is safe to take down", Exit.REFUSED: MAY_NOT, Exit.UNKNOWN: MAY_NOT},
        "after": {Exit.OK: "is back", Exit.REFUSED: "is not back", Exit.UNKNOWN: "may not be back"},
    }
    code = exit_code(findings)
    lines = [f"{asked.node} {words[asked.stage][code]}"]
    shown = [found for found in findings if found.blocks or (code == Exit.OK and found.check == "gate.floor")]
    for group in group_findings(shown):
        first = group[0]
        where = f"{first.node}: " if first.node not in {"", asked.node} else ""
        more = f" and {len(group) - 1} more" if len(group) > 1 else ""
        lines.append(f"  {first.check}{more}: {where}{first.text}")
        if first.hint:
            lines.append(f"    {first.hint}")
    return "\n".join(lines)
