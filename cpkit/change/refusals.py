"""Reasons not to begin a change."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from cpkit.change.components import KUBERNETES, component_on_node, emulated_minor
from cpkit.change.kubelets import UNITS, drainable, runs_pods
from cpkit.change.workloads import ClosedBudget, Pod, read_closed_budgets, read_pods
from cpkit.errors import Refused, Unreachable
from cpkit.health.runtime import kept_runtimes, other_provider
from cpkit.inventory.cluster import Cluster
from cpkit.snapshot.model import Host, Runtime, Snapshot
from cpkit.text import join
from cpkit.versions import Version


@dataclass(frozen=True)
class Refusal:
    """A reason not to begin."""

    rule: str
    text: str
    hint: str
    node: str = ""
    unknown: bool = False  # something could not be read, rather than wrong
    transient: bool = False  # it may be gone in a moment


def raise_refusals(refusals: Sequence[Refusal], see: str) -> None:
    """Raise the first of the refusals, if there are any, and say where to see the others."""
    if refusals:
        first, more = refusals[0], f" (and {len(refusals) - 1} more: {see})" if len(refusals) > 1 else ""
        kind = Unreachable if all(each.unknown for each in refusals) else Refused
        raise kind(f"{first.text}{more}", node=first.node, hint=f"{first.hint}\n  Nothing was changed.")


def refuse_bare_pods(pods: Iterable[Pod], nodes: Collection[str]) -> Iterator[Refusal]:
    """Pods without a controller on Nodes that are to be drained: kubectl does not evict them."""
    bare: dict[tuple[str, str], list[str]] = {}
    for pod in pods:
        if pod.node in nodes and pod.bare:
            bare.setdefault((pod.node, pod.namespace), []).append(pod.name)
    for (node, namespace), names in bare.items():
        text = f"it cannot be drained: no controller would start {join(names)} of {namespace} again elsewhere"
        hint = f"Have a Deployment run it, or do without it: kubectl delete pod --namespace {namespace}"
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
    """Refuse to restore a cluster of which cpkit could not stop every etcd."""
    if cluster.external_members or cluster.spec.kube_apiserver_extra_args.get("etcd-servers-overrides"):
        which = "an external" if cluster.external_members else "a second"
        raise Refused(
            f"{cluster.name} has {which} etcd, which cpkit does not stop",
            hint="Instead: decrypt the backup as docs/backup.md shows, and on each member: etcdutl snapshot restore",
        )


def refuse_version_changes(snapshot: Snapshot) -> Iterator[Refusal]:
    """Versions other than the inventory's, which the roles would otherwise change without an upgrade's checks."""
    plan = snapshot.plan
    for node, facts in {**snapshot.control_plane, **snapshot.workers}.items():
        host = facts.host or Host()
        for component, found in host.components.items():
            # Only the binaries are left, as after a reset.
            if component in host.units and host.units[component].loaded == "not-found":
                continue
            if component in UNITS and plan.emulates:  # these follow once the upgrade is finalized
                continue
            version = found.running or found.selected
            wanted = plan.etcd if component == "etcd" else plan.kubernetes
            emulates = found.emulates if found.running else found.would_emulate
            if version and component in KUBERNETES and emulates != plan.emulates:
                text = f"{component} emulates {emulates or 'no other version'}, and cluster_emulated_version is "
                hint = "Finalize the upgrade, or roll it back: cpkit upgrade finalize, cpkit upgrade rollback"
                yield Refusal("version", f"{text}{plan.emulates or 'not set'}", hint, node)
            elif version and wanted not in {version, ""}:
                text = f"{component} is {version}, and the inventory asks for {wanted}"
                hint = "Another version is an upgrade: cpkit upgrade plan, cpkit upgrade rolling\n"
                yield Refusal("version", text, f"{hint}  Or set the version in the inventory to what runs.", node)


def refuse_runtimes(snapshot: Snapshot, kubernetes: Version) -> Iterator[Refusal]:
    """Nodes whose containerd can be neither replaced nor kept for a version of Kubernetes."""
    found = [*kept_runtimes(snapshot, kubernetes)]
    for name, facts in snapshot.kubelets.items():
        runtime = facts.host.runtime if facts.host else Runtime()
        found += [each._replace(node=name) for each in other_provider(runtime, own=snapshot.plan.own_runtime)]
    yield from (Refusal("runtime", each.text, each.hint, each.node) for each in found if each.level == "fail")


def format_refusals(refusals: Iterable[Refusal]) -> list[str]:
    """Each reason, and once for all that share it the way out."""
    by_hint: dict[str, list[Refusal]] = {}
    for each in refusals:
        by_hint.setdefault(each.hint, []).append(each)
    lines = []
    for hint, alike in by_hint.items():
        for each in alike:
            where = f"{each.node}: " if each.node else ""
            lines.append(f"{'?' if each.unknown else '✗'} {where}{each.text}")
        lines.append(f"  → {hint}")
    return lines


def require_inventory_versions(snapshot: Snapshot) -> None:
    """Refuse a cluster of other versions: bootstrap would start a new version on a node that happens to be down."""
    raise_refusals(list(refuse_version_changes(snapshot)), "cpkit plan")


def refuse_taken_names(snapshot: Snapshot, names: Collection[str]) -> None:
    """Refuse to give a machine the name of a Node that is another machine."""
    known = snapshot.kube_nodes or {}
    for name in names:
        if name in known and (name not in snapshot.nodes or (known[name].ready and not runs_pods(snapshot, name))):
            gone = "" if known[name].ready else f" or, if that machine is gone for good: kubectl delete node {name}"
            hint = (
                f"Choose another name{gone}\n"
                "  If it is this machine, and has just stopped, run the same command again in a minute."
            )
            raise Refused(f"the cluster has a Node {name} already, which is another machine", hint=hint)


def refuse_workers_alone(snapshot: Snapshot) -> None:
    """Refuse workers of a control plane without kubelets: that has no DNS and gives them no rights."""
    if alone := sorted(snapshot.control_plane.keys() - snapshot.kubelets.keys()):
        raise Refused(
            "the control plane was installed without kubelets, and workers need the DNS that runs there",
            node=alone[0],
            hint="Give it kubelets first: cpkit bootstrap --kubelets",
        )


def refuse_newer_kubelets(snapshot: Snapshot, names: Collection[str]) -> None:
    """Refuse machines without a kubelet until an upgrade is finalized: theirs would be newer than what is emulated."""
    emulated = emulated_minor(snapshot)
    selected = {name: component_on_node(snapshot, name, "kubelet").selected for name in snapshot.kubelets}
    waits = emulated and not {*selected.values()} <= {"", snapshot.plan.kubernetes}  # the others were not upgraded yet
    for name in names:
        if waits and not selected.get(name):
            raise Refused(
                f"its kubelet would be newer than Kubernetes {emulated}, which the API servers emulate",
                node=name,
                hint="First finalize the upgrade, or roll it back: cpkit upgrade finalize, cpkit upgrade rollback",
            )
