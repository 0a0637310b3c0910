"""Format the result of adding, removing, or replacing nodes."""

from cpkit.operations.nodes.change import NodeResult
from cpkit.output.results import DRY_RUN


def node_change_summary(result: NodeResult, *, dry_run: bool) -> str:
    if not result.done:
        return f"{result.plan}{DRY_RUN}" if dry_run else result.plan
    lines = [
        f"\n{result.cluster}: {result.tolerance}. {result.seconds:.1f} s",
        f"API availability: {result.availability}",
    ]
    return "\n".join(filter(None, [*lines, result.warning, f"Run directory: {result.directory}"]))
