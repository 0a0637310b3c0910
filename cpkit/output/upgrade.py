"""Format upgrade plans and results."""

from dataclasses import asdict
from shlex import quote
from typing import Any

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cpkit.change.components import Target, format_version
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.layout.model import COMPONENTS
from cpkit.operations.upgrade.plan import ComponentChange, UpgradeOptions, UpgradePlan, format_upgrade_plan
from cpkit.operations.upgrade.target import inventory_versions
from cpkit.operations.upgrade.upgrade import UpgradeResult
from cpkit.output.results import format_availability, format_dry_run, format_files
from cpkit.output.tables import line_style
from cpkit.text import counted
from cpkit.versions import version_table


def upgrade_page(plan: UpgradePlan) -> RenderableType:
    """Format the plan for a terminal: each component's versions, then the order and any refusals."""
    head, *rest = format_upgrade_plan(plan)
    table = Table("node", *COMPONENTS, box=box.SIMPLE_HEAD, header_style="dim", pad_edge=False)
    for node in dict.fromkeys(change.node for change in plan.changes):
        table.add_row(Text(node, "bold"), *(_version_cell(change) for change in plan.changes if change.node == node))
    title = Text(head, "bold red" if plan.refusals else "bold yellow" if plan.budgets else "bold green")
    return Group(title, table, *(Text(line, line_style(line)) for line in rest if line))


def _version_cell(change: ComponentChange) -> Text:
    running = format_version(change.running or "?", change.emulates)
    if change.done:
        return Text(running, "green")
    return Text.assemble(running, " → ", (format_version(change.target, change.will_emulate), "bold"))


def upgrade_json(plan: UpgradePlan) -> dict[str, Any]:
    return {
        "cluster": plan.cluster,
        "target": _target_json(plan.target),
        "begun": plan.begun,
        "changes": [asdict(change) for change in plan.changes],
        "rounds": [asdict(round_) for round_ in plan.rounds],
        "kubelets": list(plan.kubelets),
        "budgets": [asdict(budget) for budget in plan.budgets],
        "left": list(plan.left),
        "then": [_target_json(target) for target in plan.then],
        "remarks": list(plan.remarks),
        "refusals": [asdict(refusal) for refusal in plan.refusals],
    }


def _target_json(target: Target) -> dict[str, str]:
    return {"kubernetes": str(target.kubernetes), "emulates": target.emulates, "etcd": str(target.etcd)}


def upgrade_summary(inventory: str, cluster: Cluster, options: UpgradeOptions, result: UpgradeResult) -> list[str]:
    plan, target = result.plan, result.plan.target
    if options.dry_run and plan.todo:
        return [format_dry_run("\n".join(format_upgrade_plan(plan)), result.command)]
    lines = [] if result.directory else [f"{cluster.name} runs {target}."]
    for run in (*result.earlier, result) if result.directory else ():
        nodes = len({*(turn.node for turn in run.turns), *run.plan.kubelets})
        lines += ["", f"{cluster.name}: {run.plan.target} on {counted(nodes, 'node')}, {run.seconds:.1f} s."]
        lines += format_availability(run.availability, run.terms)
        lines += [f"Backup: {run.backup}"] if run.backup else []
    if result.written:
        lines.append(f"Wrote the new versions to the inventory: {result.written}")
    elif wanted := inventory_versions(load_inventory(cluster.inventory).spec, target):
        lines.append("Once all nodes run this version, set in the inventory:")
        lines += [f'  {name}: "{value}"' for name, value in wanted.items()]
    if plan.left:
        again = f"cpkit upgrade rolling -i {quote(inventory)} --to {target.kubernetes}"
        lines.append(f"Remaining: {', '.join(plan.left)}. Continue with: {again}")
    elif target.emulates:
        lines.append(
            f"The cluster emulates {target.emulates} until you finalize: cpkit upgrade finalize -i {quote(inventory)}"
        )
        lines.append(f"Until then, you can roll back: cpkit upgrade rollback -i {quote(inventory)}")
    default = version_table().etcd(target.kubernetes)
    if target.verb == "Finalize" and target.etcd.minor < default.minor:
        again = f"cpkit upgrade rolling -i {quote(inventory)} --etcd-version {default}"
        lines.append(f"etcd is still {target.etcd}. To upgrade it: {again}")
    if result.directory:
        lines += format_files(result.directory)
    return lines
