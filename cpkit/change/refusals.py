"""Reasons not to start a change."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from cpkit.change.components import component_on_node, emulated_minor
from cpkit.change.kubelets import UNITS, drainable, runs_pods
from cpkit.change.workloads import ClosedBudget, Pod, read_closed_budgets, read_pods
from cpkit.errors import Refused, Unreachable
from cpkit.health.runtime import kept_runtimes, other_provider
from cpkit.inventory.cluster import Cluster
from cpkit.layout.model import KUBERNETES
from cpkit.snapshot.model import Host, Runtime, Snapshot
from cpkit.text import join
from cpkit.versions import Version


@dataclass(frozen=True)
class Refusal:
    """A reason not to start a change."""

    rule: str
    text: str
    hint: str
    node: str = ""
    unknown: bool = False  # the state could not be read
    transient: bool = False  # the problem may resolve itself shortly


def raise_refusals(refusals: Sequence[Refusal], see: str) -> None:
    """Raise the first refusal, if there is one. `see` is the command that lists the others."""
    if refusals:
        first, more = refusals[0], f" (and {len(refusals) - 1} more: {see})" if len(refusals) > 1 else ""
        kind = Unreachable if all(refusal.unknown for refusal in refusals) else Refused
        raise kind(f"{first.text}{more}", node=first.node, hint=f"{first.hint}\n  Nothing was changed.")


def refuse_bare_pods(pods: Iterable[Pod], nodes: Collection[str]) -> Iterator[Refusal]:
    """Refuse to drain nodes that run Pods without a controller, because kubectl does not evict those."""
    bare: dict[tuple[str, str], list[str]] = {}
    for pod in pods:
        if pod.node in nodes and pod.bare:
            bare.setdefault((pod.node, pod.namespace), []).append(pod.name)
    for (node, namespace), names in bare.items():
        text = f"cannot drain the node: no controller would recreate {join(names)} in namespace {namespace}"
        hint = f"Move such Pods to a Deployment, or delete them: kubectl delete pod --namespace {namespace}"
        yield Refusal("pods", text, f"{hint} {' '.join(names)}", node)


def plan_drain(cluster: Cluster, snapshot: Snapshot, nodes: Collection[str]) -> tuple[ClosedBudget, ...]:
    """Refuse nodes whose drain is certain to fail, and return the budgets that it would have to wait for."""
    serving = drainable(snapshot, nodes)
    if not serving:
        return ()
    pods = [*read_pods(cluster, serving)]
    raise_refusals([*refuse_bare_pods(pods, serving)], "kubectl get pods --all-namespaces --output wide")
    return read_closed_budgets(cluster, pods)


def require_one_etcd(cluster: Cluster) -> None:
    """Refuse to restore a cluster if cpkit cannot stop all of its etcd members."""
    if cluster.external_members or cluster.spec.kube_apiserver_extra_args.get("etcd-servers-overrides"):
        which = "an external" if cluster.external_members else "a second"
        raise Refused(
            f"{cluster.name} has {which} etcd cluster, which cpkit cannot stop for a restore",
            hint="Instead: decrypt the backup (see docs/backup.md), and run on each member: etcdutl snapshot restore",
        )


def refuse_version_changes(snapshot: Snapshot) -> Iterator[Refusal]:
    """Refuse versions that differ from the inventory's. The roles would change them without an upgrade's checks."""
    plan = snapshot.plan
    for node, facts in {**snapshot.control_plane, **snapshot.workers}.items():
        host = facts.host or Host()
        for component, installed in host.components.items():
            # Only the binaries are left, as after a reset.
            if component in host.units and host.units[component].loaded == "not-found":
                continue
            if component in UNITS and plan.emulates:  # these follow once the upgrade is finalized
                continue
            version = installed.running or installed.selected
            wanted = plan.etcd if component == "etcd" else plan.kubernetes
            emulates = installed.emulates if installed.running else installed.would_emulate
            if version and component in KUBERNETES and emulates != plan.emulates:
                text = f"{component} emulates {emulates or 'no other version'}, but cluster_emulated_version is "
                hint = "Finalize the upgrade, or roll it back: cpkit upgrade finalize, cpkit upgrade rollback"
                yield Refusal("version", f"{text}{plan.emulates or 'not set'}", hint, node)
            elif version and wanted not in {version, ""}:
                text = f"{component} is {version}, but the inventory specifies {wanted}"
                hint = "To change the version, upgrade: cpkit upgrade plan, cpkit upgrade rolling\n"
                yield Refusal("version", text, f"{hint}  Or set the running version in the inventory.", node)


def refuse_runtimes(snapshot: Snapshot, kubernetes: Version) -> Iterator[Refusal]:
    """Refuse nodes whose containerd is too old for a Kubernetes version and cannot be replaced."""
    problems = [*kept_runtimes(snapshot, kubernetes)]
    for name, facts in snapshot.kubelets.items():
        runtime = facts.host.runtime if facts.host else Runtime()
        problems += [problem._replace(node=name) for problem in other_provider(runtime, own=snapshot.plan.own_runtime)]
    yield from (
        Refusal("runtime", problem.text, problem.hint, problem.node) for problem in problems if problem.level == "fail"
    )


def format_refusals(refusals: Iterable[Refusal]) -> list[str]:
    """Format refusals, printing each hint once after all refusals that share it."""
    by_hint: dict[str, list[Refusal]] = {}
    for refusal in refusals:
        by_hint.setdefault(refusal.hint, []).append(refusal)
    lines = []
    for hint, alike in by_hint.items():
        for refusal in alike:
            where = f"{refusal.node}: " if refusal.node else ""
            lines.append(f"{'?' if refusal.unknown else '✗'} {where}{refusal.text}")
        lines.append(f"  → {hint}")
    return lines


def require_inventory_versions(snapshot: Snapshot) -> None:
    """Refuse a cluster that runs other versions. Bootstrap would start a new version on a node that is down."""
    raise_refusals(list(refuse_version_changes(snapshot)), "cpkit plan")


def refuse_taken_names(snapshot: Snapshot, names: Collection[str]) -> None:
    """Refuse to give a host the name of a Node object that belongs to another host."""
    known = snapshot.kube_nodes or {}
    for name in names:
        if name in known and (name not in snapshot.nodes or (known[name].ready and not runs_pods(snapshot, name))):
            gone = "" if known[name].ready else f" or, if that host is permanently lost: kubectl delete node {name}"
            hint = (
                f"Choose another name{gone}\n"
                "  If it is this host and has only just stopped, run the same command again in a minute."
            )
            raise Refused(f"a node named {name} is already registered by another host", hint=hint)


def refuse_workers_alone(snapshot: Snapshot) -> None:
    """Refuse to add workers to a control plane without kubelets. It has no DNS and no RBAC rules for them."""
    if alone := sorted(snapshot.control_plane.keys() - snapshot.kubelets.keys()):
        raise Refused(
            "the control plane was installed without kubelets, and workers need the DNS that runs there",
            node=alone[0],
            hint="Add kubelets first: cpkit bootstrap --kubelets",
        )


def refuse_newer_kubelets(snapshot: Snapshot, names: Collection[str]) -> None:
    """Refuse new kubelets until an upgrade is finalized. They would be newer than the emulated version."""
    emulated = emulated_minor(snapshot)
    selected = {name: component_on_node(snapshot, name, "kubelet").selected for name in snapshot.kubelets}
    waits = emulated and not {*selected.values()} <= {"", snapshot.plan.kubernetes}  # the others were not upgraded yet
    for name in names:
        if waits and not selected.get(name):
            raise Refused(
                f"the new kubelet would be newer than Kubernetes {emulated}, which the API servers emulate",
                node=name,
                hint="First finalize the upgrade, or roll it back: cpkit upgrade finalize, cpkit upgrade rollback",
            )
