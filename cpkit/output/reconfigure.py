"""Format drift and the result of a reconfiguration."""

from dataclasses import asdict
from shlex import quote
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from cpkit.operations.reconfigure.describe import format_diffs, format_drift
from cpkit.operations.reconfigure.plan import DriftPlan
from cpkit.operations.reconfigure.reconfigure import ReconfigureResult
from cpkit.output.results import format_availability, format_files
from cpkit.output.tables import line_style
from cpkit.text import plural


def drift_page(found: DriftPlan) -> RenderableType:
    """The plan, its differences coloured."""
    head, *rest = format_drift(found)
    style = "bold red" if found.refusals else "bold yellow" if found.drifted else "bold green"
    return Group(Text(head, style), *(Text(line, line_style(line)) for line in rest))


def drift_json(found: DriftPlan) -> dict[str, Any]:
    """The same for programs; differences are lines as a person reads them."""
    changes = [
        {
            "node": each.node,
            "component": each.component,
            "action": each.action,
            "paths": list(each.paths),
            "why": each.why,
            "diff": list(format_diffs(each)),
        }
        for each in found.changes
    ]
    return {
        "cluster": found.cluster,
        "drift": found.drifted,
        "changes": changes,
        "rounds": [asdict(each) for each in found.rounds],
        "left": list(found.left),
        "refusals": [asdict(each) for each in found.refusals],
    }


def reconfigure_summary(inventory: str, done: ReconfigureResult, *, dry_run: bool) -> str:

    lines = format_drift(done.plan)
    if not done.plan.rounds:
        return "\n".join(lines)
    if dry_run:
        return "\n".join([*lines, "", f"Dry run: nothing was changed.\nEquivalent Ansible command: {done.command}"])
    changes, nodes = len(done.plan.changes), len({change.node for change in done.plan.changes})
    count = f"{changes} {plural('change', changes)} on {nodes} {plural('node', nodes)}, {done.seconds:.1f} s"
    lines = ["", f"{done.plan.cluster}: {count}; every node matches the inventory."]
    if done.plan.left:
        again = f"cpkit reconfigure -i {quote(inventory)}"
        lines[-1] = f"{done.plan.cluster}: {count}. Left for another run: {', '.join(done.plan.left)}: {again}"
    lines += format_availability(done.availability, done.terms)
    return "\n".join([*lines, *(format_files(done.directory) if done.directory else [])])
