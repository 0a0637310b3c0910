"""Cordon and drain nodes through the eviction API, and wait for the evicted Pods to run again."""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from time import monotonic, sleep

from cpkit.change.rolling import Halt
from cpkit.change.workloads import (
    ClosedBudget,
    Pod,
    Workload,
    find_workloads,
    read_closed_budgets,
    read_pods,
    read_workloads,
)
from cpkit.errors import CpkitError, Interrupted, Refused
from cpkit.inventory.cluster import Cluster
from cpkit.kube import METADATA_LIST, ApiError, tunneled_api
from cpkit.runs.run import Listener
from cpkit.snapshot.model import DRAINED
from cpkit.text import join
from cpkit.waiting import PAUSE, scaled, wait_for

DRAIN_TIMEOUT = 600.0  # default seconds per node; storage operators rebuild a replica before they open their budget
EVICTED_TIMEOUT = 120.0  # default seconds for evicted Pods to be ready again
RETRY_PAUSE = 2.0  # seconds before a rejected eviction is retried
PARALLEL_EVICTIONS = 4  # a slow admission webhook delays every request; each needs an SSH session of its own
READY_BEFORE = "cpkit/ready-before-drain"  # Node annotation: workload UID -> ready Pods before the drain
RETRY = "cpkit/retry"  # set on a workload and removed at once
LISTED_BUDGETS = 10  # Longhorn has one for every node
NODES = "/api/v1/nodes"
LONGER = "To wait longer, add --drain-timeout SECONDS."


def budget_warnings(budgets: Sequence[ClosedBudget]) -> list[str]:
    """Describe closed budgets for a plan. They never refuse it: many operators open theirs when they see the cordon."""
    if not budgets:
        return []
    more = len(budgets) - LISTED_BUDGETS
    return [
        *map(str, budgets[:LISTED_BUDGETS]),
        *([f"and {more} more: kubectl get poddisruptionbudgets --all-namespaces"] if more > 0 else []),
        "cpkit cordons the node and waits for the budget; after --drain-timeout it uncordons the node and stops",
    ]


def drain(
    cluster: Cluster,
    names: Sequence[str],
    listener: Listener,
    *,
    timeout: float | None = None,
    selector: str = "",
    halt: Halt | None = None,
) -> None:
    """Cordon nodes and evict their Pods, as `kubectl drain --ignore-daemonsets --delete-emptydir-data` does.

    If that fails or is interrupted, uncordon the nodes that cpkit cordoned.
    """
    with uncordon_on_failure(cluster, names):
        for name in names:  # all of them first, or Pods would move from one to the next
            node = tunneled_api(cluster.control_plane).get(f"{NODES}/{name}")
            if node and not node["spec"].get("unschedulable"):
                _cordon(cluster, name, cordon=True)
        pods = [pod for pod in read_pods(cluster, names, selector) if not pod.stays]
        if bare := [pod for pod in pods if pod.bare]:
            node = bare[0].node
            listed = ", ".join(str(pod) for pod in bare if pod.node == node)
            hint = f"Delete them, and then run the same command again. See: {_list_pods(node)}"
            raise Refused(f"cannot drain Pods that no controller would recreate: {listed}", node=node, hint=hint)
        if timeout is None:  # the nodes may share a budget
            timeout = (scaled(DRAIN_TIMEOUT) + max((pod.grace for pod in pods), default=0)) * len(names)
        for budget in read_closed_budgets(cluster, pods)[:LISTED_BUDGETS]:
            listener.say(f"{budget}; waiting up to {timeout:.0f} s")
        # A Pod that tolerates the cordon may be recreated on the same node, so only these UIDs count.
        deadline, uids = monotonic() + timeout, {pod.uid for pod in pods}
        while pods:
            listener.status(f"waiting for Pods to be evicted: {len(pods)} left, {deadline - monotonic():.0f} s to go")
            try:
                errors = _evict(cluster, pods)
                sleep(RETRY_PAUSE if any(errors.values()) else PAUSE)
                pods = [pod for pod in read_pods(cluster, {pod.node for pod in pods}) if pod.uid in uids]
            except CpkitError as error:  # the API may be back before the deadline
                errors = dict.fromkeys(uids, str(error))
                sleep(RETRY_PAUSE)
            if pods and halt and halt.asked:
                raise Interrupted(f"stopped draining {join(names)}", hint="Run the same command again to resume.")
            if pods and monotonic() >= deadline:
                raise _explain_timeout(cluster, pods, errors, timeout)


@contextmanager
def uncordon_on_failure(
    cluster: Cluster, names: Sequence[str], errors: tuple[type[BaseException], ...] = (CpkitError, KeyboardInterrupt)
) -> Iterator[None]:
    try:
        yield
    except errors:
        with suppress(CpkitError):  # the first error is the one to show
            uncordon(cluster, names)
        raise


def uncordon(cluster: Cluster, names: Sequence[str]) -> None:
    """Uncordon the nodes that cpkit cordoned; those that someone else cordoned stay cordoned."""
    for name in names:
        node = tunneled_api(cluster.control_plane).get(f"{NODES}/{name}")
        if node and node["metadata"].get("annotations", {}).get(DRAINED):
            _cordon(cluster, name, cordon=False)


def _cordon(cluster: Cluster, name: str, *, cordon: bool) -> None:
    """Cordon or uncordon a node. The annotation tells cpkit's cordon from the user's, even after cpkit was killed."""
    _annotate(cluster, f"{NODES}/{name}", DRAINED, "true" if cordon else None, spec={"unschedulable": cordon})


def _evict(cluster: Cluster, pods: Iterable[Pod]) -> dict[str, str]:
    """Request the eviction of each Pod once, and return by UID why it was rejected, or an empty string."""

    def evict(pod: Pod) -> tuple[str, str]:
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name, "namespace": pod.namespace},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},  # a StatefulSet reuses the name
        }
        try:
            api.request("POST", f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}/eviction", eviction)
        except ApiError as error:
            return pod.uid, error.reason
        return pod.uid, ""

    api = tunneled_api(cluster.control_plane)
    with ThreadPoolExecutor(PARALLEL_EVICTIONS) as pool:
        return dict(pool.map(evict, [pod for pod in pods if not pod.terminating]))


def _explain_timeout(cluster: Cluster, pods: Sequence[Pod], errors: Mapping[str, str], timeout: float) -> Refused:
    """Build an error that names the budget or the Pod that held up a drain."""
    first = next((pod for pod in pods if errors.get(pod.uid)), pods[0])
    reason = f"Pod {first}: {errors.get(first.uid) or 'evicted, but still terminating'}"
    hint = f"See which Pods are left: {_list_pods(first.node)}"
    with suppress(CpkitError):  # the API server's own reason will do
        if budgets := read_closed_budgets(cluster, [pod for pod in pods if pod.node == first.node]):
            reason = join(map(str, budgets[:LISTED_BUDGETS]))
            describe = f"kubectl describe poddisruptionbudget --namespace {budgets[0].namespace} {budgets[0].name}"
            hint = f"Add replicas, relax the budget, or check the operator that manages it: {describe}"
    text = f"drain timed out after {timeout:.0f} s: {reason}"
    return Refused(text, node=first.node, hint=f"{hint}\n  Then run the same command again. {LONGER}")


def _list_pods(node: str) -> str:
    return f"kubectl get pods --all-namespaces --field-selector spec.nodeName={node}"


def note_ready_pods(cluster: Cluster, names: Sequence[str]) -> None:
    """Record on the Node objects how many Pods their workloads have ready; an interrupted run's record is kept."""
    paths = find_workloads(cluster, {pod.controller for pod in read_pods(cluster, names)})
    ready = {workload.uid: workload.ready for workload in read_workloads(cluster, paths)}
    for name, annotations in _read_node_annotations(cluster).items():
        if name in names and not annotations.get(READY_BEFORE):
            _annotate(cluster, f"{NODES}/{name}", READY_BEFORE, json.dumps(ready))


def require_evicted_back(cluster: Cluster, *, timeout: float | None = None, besides: Collection[str] = ()) -> None:
    """Wait until as many Pods are ready as before the drains; a webhook or a quota may reject the replacements."""
    noted = {
        name: annotations[READY_BEFORE]
        for name, annotations in _read_node_annotations(cluster).items()
        if name not in besides and annotations.get(READY_BEFORE) and not annotations.get(DRAINED)
    }
    before = {uid: ready for text in noted.values() for uid, ready in json.loads(text).items()}
    paths = find_workloads(cluster, before)

    def find_short() -> list[Workload]:
        return [
            workload
            for workload in read_workloads(cluster, paths)
            if workload.ready < min(workload.wanted, before.get(workload.uid, 0))
        ]

    if besides:  # an earlier run stopped for these workloads, and their controllers may have backed off since
        _requeue(cluster, find_short())
    if short := wait_for(find_short, lambda short: not short, timeout=timeout or EVICTED_TIMEOUT, exact=bool(timeout)):
        raise CpkitError(
            f"Pods have been missing since {join(noted)} was drained: {join(map(str, short))}",
            hint="Check whether new Pods were rejected: kubectl get events --all-namespaces --field-selector "
            f"reason=FailedCreate\n  No other node was drained. Once they run, run the same command again. {LONGER}",
        )
    for name in noted:
        _annotate(cluster, f"{NODES}/{name}", READY_BEFORE, None)


def _requeue(cluster: Cluster, workloads: Iterable[Workload]) -> None:
    """Make controllers create missing Pods now; after repeated rejections they back off for up to 16 minutes.

    Any change to a workload requeues it, and this one leaves nothing behind.
    """
    for workload in workloads:
        for value in ("now", None):
            with suppress(CpkitError):  # a policy may forbid the change
                _annotate(cluster, workload.path, RETRY, value)


def _read_node_annotations(cluster: Cluster) -> dict[str, dict[str, str]]:
    nodes = tunneled_api(cluster.control_plane).items(NODES, accept=METADATA_LIST)
    return {node["metadata"]["name"]: node["metadata"].get("annotations", {}) for node in nodes}


def _annotate(cluster: Cluster, path: str, name: str, value: str | None, **fields: object) -> None:
    """Set or remove an annotation, and patch other `fields` in the same request."""
    tunneled_api(cluster.control_plane).request("PATCH", path, {"metadata": {"annotations": {name: value}}, **fields})
