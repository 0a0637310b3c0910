"""Put the changes of a reconfiguration in order, and describe that plan."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from difflib import unified_diff

from cpkit.change.components import Round
from cpkit.change.refusals import Refusal, format_refusals
from cpkit.change.rolling import BRING_BACK, Pass, pending_nodes
from cpkit.layout.model import Group
from cpkit.layout.native import NATIVE
from cpkit.layout.paths import KUBELET_UNITS
from cpkit.operations.reconfigure.changes import Change, Diff
from cpkit.operations.reconfigure.refusals import UNITS
from cpkit.snapshot.model import Snapshot

STOPPED = Group(BRING_BACK.name, ("services",), "first, because no other node may be changed until they run")
LEAVES = Group("Renew certificates", ("leaves",), "without a restart; verified with TLS handshakes, or rolled back")
FILES = Group(
    "Write files",
    ("files", "binaries", "PKI"),
    "on all hosts at once, because no service is restarted",
    "steps/prepare.yml",
)
BALANCERS = Group(
    "Reload balancer",
    ("haproxy", "keepalived", "packages"),
    "one at a time; open connections are kept",
    "steps/load_balancers.yml",
)
COMPONENTS = tuple(
    Group(f"Reconfigure {group.name}", group.components, group.why, group.playbook) for group in NATIVE.upgrade.groups
)
REGISTER = Group(
    "Register Nodes",
    ("Node",),
    "by restarting their kubelets; only Pods with unreachable addresses are restarted",
    "steps/register.yml",
)
KUBELETS = Group(
    "Reconfigure kubelet",
    KUBELET_UNITS,
    "after the control plane, one node at a time; Pods keep running",
    "steps/kubelets.yml",
)
FINISH = Group(
    "Finish",
    (),
    "update API objects, NetworkPolicy enforcement, and metrics, and enable units at boot",
    "site.yml",
)
TIMERS = Group(
    "Remove timers",
    ("timers",),
    "the operator or a cron job must renew certificates and take backups from now on",
    "steps/earlier_timers.yml",
)
ORDER = (STOPPED, LEAVES, FILES, BALANCERS, *COMPONENTS, REGISTER, KUBELETS, FINISH, TIMERS)


@dataclass(frozen=True)
class DriftPlan:
    """The differences from the inventory, the order in which they are applied, and any refusals."""

    cluster: str
    changes: tuple[Change, ...]
    rounds: tuple[Round, ...]
    refusals: tuple[Refusal, ...] = ()
    left: tuple[str, ...] = ()  # nodes that also differ, but that --only leaves for another run

    @property
    def drifted(self) -> bool:
        return bool(self.changes or self.refusals or self.left)

    def of(self, group: Group) -> tuple[str, ...]:
        """List a group's nodes in order."""
        return next((planned.nodes for planned in self.rounds if planned.name == group.name), ())


def plan_changes(
    snapshot: Snapshot, changes: Iterable[Change], refusals: Iterable[Refusal] = (), *, only: Collection[str] = ()
) -> DriftPlan:
    everything = tuple(changes)
    selected = tuple(change for change in everything if not only or change.node in only)
    rounds = tuple(
        _make_round(group, selected, snapshot)
        for group in ORDER
        if any(group_of(change) is group for change in selected)
    )
    left = sorted({change.node for change in everything} - {change.node for change in selected})
    needs_ca = any(group_of(change) in {FILES, FINISH} and change.node in snapshot.workers for change in selected)
    if only and needs_ca and not snapshot.control_plane.keys() & set(only):
        text = "these changes on workers need the CA, which is on the control-plane nodes"
        refusals = [*refusals, Refusal("only", text, "Add a control-plane node to --only.")]
    return DriftPlan(snapshot.plan.cluster, selected, rounds, tuple(refusals), tuple(left))


def group_of(change: Change) -> Group:
    """Return the group that applies a change. Changes that need no restart are left for the end."""
    group = next((group for group in ORDER if change.component in group.components), FINISH)
    return FINISH if group in {*COMPONENTS, KUBELETS} and change.action not in {"restart", "start", "reload"} else group


def _make_round(group: Group, changes: Iterable[Change], snapshot: Snapshot) -> Round:
    own = [change for change in changes if group_of(change) is group]
    nodes = tuple(sorted({change.node for change in own}))
    if group in {LEAVES, BALANCERS, *COMPONENTS, KUBELETS}:
        nodes = pending_nodes(group_pass(group, nodes, snapshot), snapshot)
    actions = dict.fromkeys(f"{change.action} {change.component}" for change in own)
    return Round(group.name, nodes, group.why, actions=tuple(actions))


def group_pass(group: Group, nodes: tuple[str, ...], snapshot: Snapshot) -> Pass:
    """Return the pass that applies a group. Only the roles know what a host should have, so they verify it."""
    return Pass(
        group.name,
        group.playbook,
        hosts=nodes,
        include=tuple(snapshot.control_plane) if group is BALANCERS else (),
        disruptive=group in COMPONENTS,
        stops_etcd="etcd" in group.components,
        stops_kubelet=group is KUBELETS,
    )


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
    lines += ["", f"Not included in this run: {', '.join(plan.left)}"] if plan.left else []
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
