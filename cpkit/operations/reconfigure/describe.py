"""Format the plan of a reconfiguration."""

from collections.abc import Iterator
from difflib import unified_diff

from cpkit.change.refusals import (
    format_refusals,
)
from cpkit.operations.reconfigure.changes import Change, Diff
from cpkit.operations.reconfigure.plan import DriftPlan
from cpkit.operations.reconfigure.refusals import UNITS


def format_drift(plan: DriftPlan) -> list[str]:
    """Describe the differences, grouping hosts that have the same ones, then their order and any refusals."""
    lines = [f"{plan.cluster}: {_format_headline(plan)}", ""]
    alike: dict[tuple[object, ...], list[Change]] = {}
    for change in plan.changes:
        alike.setdefault((change.component, change.action, change.why, *format_diffs(change)), []).append(change)
    for first, *more in alike.values():
        nodes = ", ".join(sorted({first.node, *(other.node for other in more)}))
        lines.append(f"{nodes}: {first.component}: {first.action}{f' ({first.why})' if first.why else ''}")
        lines += [f"    {line}" for line in format_diffs(first)]
    lines += ["", "In this order:"] if plan.rounds else []
    for number, planned in enumerate(plan.rounds, 1):
        lines += [f"  {number}. {', '.join(planned.actions)} on {', '.join(planned.nodes)}", f"     {planned.why}"]
    lines += ["", f"Left for another run: {', '.join(plan.left)}"] if plan.left else []
    return [*lines, *([""] if plan.refusals else []), *format_refusals(plan.refusals)]


def _format_headline(plan: DriftPlan) -> str:
    if plan.refusals:
        return "the inventory has changes that cannot be applied in place"
    nodes = {change.node for change in plan.changes} | set(plan.left)
    if not nodes:
        return "every node matches the inventory"
    return f"{len(nodes)} {'node differs' if len(nodes) == 1 else 'nodes differ'} from the inventory"


def format_diffs(change: Change) -> tuple[str, ...]:
    """List a change's files, with their diffs."""
    shown = {diff.path: diff for diff in change.diffs}
    return tuple(line for path in change.paths for line in (path, *(_diff_lines(shown[path]) if path in shown else ())))


def _diff_lines(diff: Diff) -> Iterator[str]:
    """Format a file's diff. Units get no context lines, which would differ between hosts and prevent grouping."""
    if not diff.before and diff.path.startswith(("/etc/cpkit/", f"{UNITS}/cpkit-")):
        return  # the whole source of a new cpkit service would hide what matters
    unit = diff.path.endswith(".service")
    lines = unified_diff(diff.before.splitlines(), diff.after.splitlines(), lineterm="", n=0 if unit else 1)
    for line in list(lines)[2:]:
        if not (unit and line.startswith("@@")):
            yield f"  {line.removesuffix(' ' + chr(92))}"
