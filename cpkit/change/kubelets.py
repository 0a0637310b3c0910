"""Drain Nodes and give their kubelets another version."""

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from cpkit.change.passes import prepare_restart
from cpkit.change.plays import Plays
from cpkit.change.rolling import Halt
from cpkit.errors import CpkitError, Interrupted, Refused
from cpkit.health.checks import raise_blocking, wait_until_healthy
from cpkit.health.kubelets import unready_nodes
from cpkit.health.quorum import join
from cpkit.inventory.spec import Cluster
from cpkit.kube import kubectl
from cpkit.run import Listener
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import DRAINED, Snapshot
from cpkit.versions import Version
from cpkit.waiting import wait_for

UNITS = ("kubelet", "kube-proxy")  # those of Kubernetes' own version
READY_TIMEOUT = 90.0  # seconds a Node may take to be ready after a change
NOT_OPERATOR = "app!=cpkit-operator"  # it may be running this, and containers outlive a change of the kubelet
READY_BEFORE = "cpkit/ready-before-drain"  # annotates a Node until as many Pods are ready again: UID -> number
RETRY = "cpkit/retry"  # annotates a workload for a moment
EVICTED_TIMEOUT = 120.0  # seconds this may take
DRAIN_TIMEOUT = 120.0  # seconds for PodDisruptionBudgets to allow evictions, beside what Pods may take to stop
FAILED = re.compile(r'unable to drain node "([^"]+)" due to error: ?(.*?)(?:, continuing command|$)', re.MULTILINE)
RELAX_BUDGET = "Give it more replicas, or let the budget allow a disruption."
BLOCKED = re.compile(r'evicting pods?/"([^"]+)" -n "([^"]+)".*disruption budget')


@dataclass(frozen=True)
class Pod:
    """A Pod as a drain sees it."""

    namespace: str
    name: str
    node: str  # empty until it is scheduled
    controller: str  # the UID of what starts it again elsewhere; empty without one
    phase: str
    grace: str  # seconds it may take to stop


@dataclass(frozen=True)
class Workload:
    """What keeps a number of Pods running."""

    uid: str
    kind: str
    name: str
    namespace: str
    wanted: int
    ready: int

    def __str__(self) -> str:
        return f"{self.kind} {self.name} of {self.namespace} ({self.ready} of {self.wanted})"


def read_pods(cluster: Cluster) -> list[Pod]:
    controller = "{.metadata.ownerReferences[?(@.controller==true)].uid}"
    columns = ("{.spec.nodeName}", controller, "{.status.phase}", "{.spec.terminationGracePeriodSeconds}")
    return [Pod(*row) for row in read_columns(cluster, "pods", "{.metadata.namespace}", "{.metadata.name}", *columns)]


@dataclass(frozen=True)
class HeldPod:
    """A Pod that a PodDisruptionBudget does not let go."""

    node: str
    namespace: str
    name: str
    budget: str
    waits: bool  # whether the budget may allow it once other Pods are healthy

    @property
    def words(self) -> str:
        return f"the PodDisruptionBudget {self.budget} in {self.namespace} does not let {self.name} go"


def read_held_pods(cluster: Cluster) -> list[HeldPod]:
    """The Pods that could not be evicted now, by the rules of the API server."""
    listed = json.loads(kubectl(cluster, "get", "poddisruptionbudgets", "--all-namespaces", "--output=json"))["items"]
    closed = [each for each in listed if _is_closed(each)]
    controller, ready = (
        ".metadata.ownerReferences[?(@.controller==true)]",
        '.status.conditions[?(@.type=="Ready")].status',
    )
    places = (".metadata.namespace", ".metadata.name", ".spec.nodeName", ".metadata.labels", ".status.phase")
    columns = [f"{{{path}}}" for path in (*places, f"{controller}.kind", f"{controller}.uid", ready)]
    # A budget for a number of Pods expects only those that exist, and not those that are still to be created.
    short = {each.uid for each in read_workloads(cluster) if each.ready < each.wanted} if closed else set()
    held = []
    for row in read_columns(cluster, "pods", *columns) if closed else ():
        namespace, name, node, labels, phase, kind, owner, healthy = row
        for each in closed if phase == "Running" and kind not in {"DaemonSet", "Node"} else ():
            meta, spec, status = each["metadata"], each["spec"], each["status"]
            enough = status["currentHealthy"] >= status["desiredHealthy"] > 0
            free = healthy != "True" and (enough or spec.get("unhealthyPodEvictionPolicy") == "AlwaysAllow")
            if (
                meta["namespace"] == namespace
                and not free
                and _selects(spec.get("selector"), json.loads(labels or "{}"))
            ):
                waits = status["currentHealthy"] < status["expectedPods"] or owner in short
                held.append(HeldPod(node, namespace, name, meta["name"], waits))
    return held


def _is_closed(budget: Mapping[str, Any]) -> bool:
    """Whether a budget allows no eviction; not if that is from before its last change."""
    status = budget.get("status", {})
    return not status.get("disruptionsAllowed") and status.get("observedGeneration") == budget["metadata"]["generation"]


def _selects(selector: Mapping[str, Any] | None, labels: Mapping[str, str]) -> bool:
    """Whether a label selector matches; an empty one matches everything, and none nothing."""

    def fits(key: str, operator: str, values: Sequence[str] = ()) -> bool:
        found = labels.get(key) in values if values else key in labels
        return found != (operator in {"NotIn", "DoesNotExist"})

    if selector is None:
        return False
    exactly, more = selector.get("matchLabels") or {}, selector.get("matchExpressions") or ()
    return exactly.items() <= labels.items() and all(fits(**each) for each in more)


def read_workloads(cluster: Cluster) -> list[Workload]:
    kinds = "replicasets,replicationcontrollers,statefulsets,daemonsets"
    columns = ("{.metadata.uid}", "{.kind}", "{.metadata.name}", "{.metadata.namespace}")
    # Of each pair, DaemonSets have the second.
    numbers = ("{.spec.replicas}{.status.desiredNumberScheduled}", "{.status.readyReplicas}{.status.numberReady}")
    rows = read_columns(cluster, kinds, *columns, *numbers)
    return [
        Workload(uid, kind, name, namespace, int(wanted or 0), int(ready or 0))
        for uid, kind, name, namespace, wanted, ready in rows
    ]


def read_columns(cluster: Cluster, kinds: str, *columns: str) -> list[list[str]]:
    """Read no whole objects, which are gigabytes in a large cluster."""
    row = '{"\\t"}'.join(columns)
    wanted = f'--output=jsonpath={{range .items[*]}}{row}{{"\\n"}}{{end}}'
    return [line.split("\t") for line in kubectl(cluster, "get", kinds, "--all-namespaces", wanted).splitlines()]


def _read_nodes(cluster: Cluster) -> dict[str, dict[str, Any]]:
    listed = json.loads(kubectl(cluster, "get", "nodes", "--output=json"))["items"]
    return {each["metadata"]["name"]: each for each in listed}


def _annotation(node: dict[str, Any], name: str) -> str:
    return str(node["metadata"].get("annotations", {}).get(name, ""))


def _patch_nodes(cluster: Cluster, names: Sequence[str], change: dict[str, Any]) -> None:
    if names:
        kubectl(cluster, "patch", "node", "--type=merge", f"--patch={json.dumps(change)}", each=names)


def runs_pods(snapshot: Snapshot, name: str) -> bool:
    """Whether a Node is ready, by the API server; it still says so for 50 s after a kubelet has ended."""
    node, host = (snapshot.kube_nodes or {}).get(name), snapshot.nodes[name].host
    stopped = host is not None and not ("kubelet" in host.units and host.units["kubelet"].running)
    return node is not None and node.ready and not stopped


def require_ready(cluster: Cluster, names: Collection[str]) -> None:
    """Wait until Nodes are ready; raise what keeps them from it."""
    _, left = wait_until_healthy(
        lambda: collect(cluster), lambda snapshot: unready_nodes(snapshot, names), deadline=READY_TIMEOUT
    )
    raise_blocking(left, "a Node does not run Pods", failed=CpkitError)


def drain(cluster: Cluster, names: Sequence[str], listener: Listener, *, selector: str = "") -> None:
    """Evict the Pods of Nodes as PodDisruptionBudgets allow; refused, and all uncordoned, when one does not."""
    _name_budgets(cluster, names, listener)
    cordoned = {name for name, node in _read_nodes(cluster).items() if node["spec"].get("unschedulable")}
    try:
        # All of them first, or Pods would move from one to another.
        _cordon(cluster, [name for name in names if name not in cordoned], cordon=True)
        _evict(cluster, names, selector)
    except CpkitError:
        with suppress(CpkitError):  # the first error is the one to show
            undrain(cluster, names)
        raise


def _name_budgets(cluster: Cluster, names: Collection[str], listener: Listener) -> None:
    """Say which PodDisruptionBudgets a drain will wait for; one Pod stands for all of a budget."""
    held = {(each.namespace, each.budget): each for each in read_held_pods(cluster) if each.node in names}
    for each in held.values():
        listener.say(f"Waiting for up to {DRAIN_TIMEOUT * len(names) / 60:.0f} minutes: {each.words} yet")


def _cordon(cluster: Cluster, names: Sequence[str], *, cordon: bool) -> None:
    """Cordon Nodes or uncordon them; a mark tells this from the user's own cordon, also after this run was killed."""
    change = {"metadata": {"annotations": {DRAINED: "true" if cordon else None}}, "spec": {"unschedulable": cordon}}
    _patch_nodes(cluster, names, change)


def _evict(cluster: Cluster, names: Sequence[str], selector: str) -> None:
    grace = max((int(pod.grace or 0) for pod in read_pods(cluster) if pod.node in names), default=0)
    timeout = (DRAIN_TIMEOUT + grace) * len(names)  # they may share a budget
    try:
        options = ("--ignore-daemonsets", "--delete-emptydir-data", f"--pod-selector={selector}")
        kubectl(cluster, "drain", *options, f"--timeout={timeout:.0f}s", each=names, timeout=timeout + 30)
    except CpkitError as error:
        failed = FAILED.search(error.message)
        node, reason = failed.groups() if failed else (names[0], "")
        text, hint = _why_not_drained(cluster, error.message, reason)
        hint = f"{hint}\n  Then run the same command again."
        raise Refused(f"it cannot be drained: {text}", node=node, hint=hint) from None


def _why_not_drained(cluster: Cluster, said: str, reason: str) -> tuple[str, str]:
    """The Pod and the budget that hold up a drain, or what kubectl says; `reason` is its last word on that Node."""
    blocked = [each for each in BLOCKED.findall(said) if not reason or f'"{each[0]}"' in reason]
    if blocked:
        pod, namespace = blocked[-1]  # those before it only had to wait
        words = ("get", "pods,poddisruptionbudgets", f"--namespace={namespace}", "--output=json")
        listed: list[dict[str, Any]] = json.loads(kubectl(cluster, *words))["items"]
        pods = {each["metadata"]["name"]: each["metadata"] for each in listed if each["kind"] == "Pod"}
        labels = pods.get(pod, {}).get("labels", {})
        budgets = [
            each["metadata"]["name"]
            for each in listed
            if each["kind"] == "PodDisruptionBudget"
            and not each["status"].get("disruptionsAllowed")
            and _selects(each["spec"].get("selector"), labels)
        ]
        return HeldPod("", namespace, pod, join(budgets) or "of the Pod", waits=False).words, RELAX_BUDGET
    lines = [line.removeprefix("error: ") for line in (reason or said).splitlines() if line.strip()]
    return lines[-1] if lines else "kubectl gave no reason", "See: kubectl get pods --all-namespaces --output wide"


def undrain(cluster: Cluster, names: Sequence[str]) -> None:
    """Let Pods back onto Nodes that cpkit has drained; what the user has cordoned stays so."""
    nodes = _read_nodes(cluster)
    _cordon(cluster, [name for name in names if name in nodes and _annotation(nodes[name], DRAINED)], cordon=False)


def _note_ready(cluster: Cluster, names: Sequence[str]) -> None:
    """Note on Nodes how many Pods their workloads have before the drain; what an interrupted run has noted stays."""
    nodes, controllers = _read_nodes(cluster), {pod.controller for pod in read_pods(cluster) if pod.node in names}
    ready = {each.uid: each.ready for each in read_workloads(cluster) if each.uid in controllers}
    new = [name for name, node in nodes.items() if name in names and not _annotation(node, READY_BEFORE)]
    _patch_nodes(cluster, new, {"metadata": {"annotations": {READY_BEFORE: json.dumps(ready)}}})


def _try_again(cluster: Cluster, workloads: Iterable[Workload]) -> None:
    """Have controllers create missing Pods now: once these were refused for a while, they wait up to 16 minutes.

    Any change of a workload has its controller look at it; this one leaves nothing behind.
    """
    for each in workloads:
        for change in (f"{RETRY}=now", f"{RETRY}-"):
            with suppress(CpkitError):  # it is gone, or may not be changed
                kubectl(cluster, "annotate", f"--namespace={each.namespace}", each.kind, each.name, change)


def require_evicted_back(cluster: Cluster, *, besides: Collection[str] = ()) -> None:
    """Wait until as many Pods are ready as before the drains: a webhook or a quota may refuse the new ones."""
    nodes = {name: node for name, node in _read_nodes(cluster).items() if name not in besides}
    noted = {name: text for name, node in nodes.items() if (text := _annotation(node, READY_BEFORE))}
    noted = {name: text for name, text in noted.items() if not _annotation(nodes[name], DRAINED)}
    before = {uid: ready for text in noted.values() for uid, ready in json.loads(text).items()}

    def find_short() -> list[Workload]:
        found = read_workloads(cluster) if before else []
        return [each for each in found if each.ready < min(each.wanted, before.get(each.uid, 0))]

    if besides:  # an earlier run has stopped for these, and their controllers may wait by now
        _try_again(cluster, find_short())
    if short := wait_for(find_short, lambda found: not found, timeout=EVICTED_TIMEOUT):
        raise CpkitError(
            f"since {join(noted)} was drained, Pods are missing: {join(map(str, short))}",
            hint="Were new ones refused? kubectl get events --all-namespaces --field-selector reason=FailedCreate\n"
            "  No other Node was drained. Once they run, run the same command again.",
        )
    _patch_nodes(cluster, list(noted), {"metadata": {"annotations": {READY_BEFORE: None}}})


def outdated_kubelets(snapshot: Snapshot, wanted: Version) -> tuple[str, ...]:
    """The Nodes that are not done with an upgrade, those of the control plane first."""
    return tuple(name for name in snapshot.kubelets if _outdated(snapshot, name, str(wanted)))


def _outdated(snapshot: Snapshot, name: str, wanted: str) -> bool:
    host, node = snapshot.nodes[name].host, (snapshot.kube_nodes or {}).get(name)
    if host is None or (node is not None and node.drained):
        return True
    if snapshot.plan.layout == "kubeadm":
        return node is not None and node.version != wanted
    found = [host.components[unit] for unit in UNITS if unit in host.components]
    return any((each.running, each.selected) != (wanted, wanted) for each in found)


def change_kubelets(
    plays: Plays, names: Sequence[str], halt: Halt, variables: Mapping[str, str], *, verb: str, at_once: int
) -> None:
    """Give kubelets another version, as many workers at once as allowed.

    Their Nodes are drained first, and the next ones only when they are ready and what was evicted runs again.
    """
    cluster = plays.cluster
    # A kubelet of another minor takes static Pods for new ones, and so restarts the control plane of its node.
    static = {node.name for node in cluster.control_plane if cluster.spec.cluster_layout == "kubeadm"}
    playbook = "steps/kubeadm_kubelets.yml" if static else "steps/kubelets.yml"
    asked: dict[str, Any] = {"gate_asked": True} if static else {}
    for batch in _batches(cluster, names, at_once):
        if halt.asked:
            raise Interrupted(f"stopped before {batch[0]}, as you asked", hint="Run the same command again to resume.")
        with plays.step(f"{verb} kubelet on {join(batch)}", nodes=batch, kind=f"{verb} kubelet"):
            require_evicted_back(cluster, besides=batch)  # of an earlier run
            _note_ready(cluster, batch)
            drain(cluster, batch, plays.listener, selector=NOT_OPERATOR)
            try:
                if batch[0] in static:
                    prepare_restart(plays, batch[0])
                plays.play(playbook, limit=",".join(batch), kubelets_at_once=len(batch), **variables, **asked)
            except CpkitError:
                with suppress(CpkitError):  # the first error is the one to show
                    undrain(cluster, batch)
                raise
            require_ready(cluster, batch)  # or else it stays drained, and the same command begins with it
            undrain(cluster, batch)
            require_evicted_back(cluster)


def _batches(cluster: Cluster, names: Sequence[str], at_once: int) -> Iterator[list[str]]:
    servers = [node.name for node in cluster.control_plane if node.name in names]
    yield from ([name] for name in servers)
    workers = [name for name in names if name not in servers]
    yield from (workers[start : start + at_once] for start in range(0, len(workers), at_once))
