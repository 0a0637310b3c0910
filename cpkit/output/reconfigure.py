"""Format drift and the result of a reconfiguration."""

from dataclasses import asdict
from shlex import quote
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from cpkit.operations.reconfigure.plan import DriftPlan, format_diffs, format_drift
from cpkit.operations.reconfigure.reconfigure import ReconfigureResult
from cpkit.output.results import format_availability, format_dry_run, format_files
from cpkit.output.tables import line_style
from cpkit.text import counted


def drift_page(plan: DriftPlan) -> RenderableType:
    """Format the drift for a terminal, with colored diffs."""
    head, *rest = format_drift(plan)
    style = "bold red" if plan.refusals else "bold yellow" if plan.drifted else "bold green"
    return Group(Text(head, style), *(Text(line, line_style(line)) for line in rest))


def drift_json(plan: DriftPlan) -> dict[str, Any]:
    """Format the drift as JSON. Diffs are lists of the lines that `drift_page` shows."""
    changes = [
        {
            "node": change.node,
            "component": change.component,
            "action": change.action,
            "paths": list(change.paths),
            "why": change.why,
            "diff": list(format_diffs(change)),
        }
        for change in plan.changes
    ]
    return {
        "cluster": plan.cluster,
        "drift": plan.drifted,
        "changes": changes,
        "rounds": [asdict(round_) for round_ in plan.rounds],
        "left": list(plan.left),
        "refusals": [asdict(refusal) for refusal in plan.refusals],
    }


def reconfigure_summary(inventory: str, result: ReconfigureResult, *, dry_run: bool) -> str:
    lines = format_drift(result.plan)
    if not result.plan.rounds:
        return "\n".join(lines)
    if dry_run:
        return format_dry_run("\n".join(lines), result.command)
    changes, nodes = len(result.plan.changes), len({change.node for change in result.plan.changes})
    count = f"{counted(changes, 'change')} on {counted(nodes, 'node')}, {result.seconds:.1f} s"
    lines = ["", f"{result.plan.cluster}: {count}; every node matches the inventory."]
    if result.plan.left:
        again = f"cpkit reconfigure -i {quote(inventory)}"
        lines[-1] = f"{result.plan.cluster}: {count}. Remaining: {', '.join(result.plan.left)}. Continue with: {again}"
    lines += format_availability(result.availability, result.terms)
    return "\n".join([*lines, *(format_files(result.directory) if result.directory else [])])
