"""Cordon and drain nodes through the eviction API, and wait for the evicted Pods to run again."""

import json
import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from time import monotonic, sleep
from typing import Any

from cpkit.change.rolling import Halt
from cpkit.change.workloads import ClosedBudget, Workload, budgets_on, read_closed_budgets, read_pods, read_workloads
from cpkit.errors import CpkitError, Interrupted, Refused
from cpkit.inventory.cluster import Cluster
from cpkit.kube import kubectl
from cpkit.runs.run import Listener
from cpkit.snapshot.model import DRAINED
from cpkit.text import join
from cpkit.waiting import scaled, timeouts_scaled, wait_for

DRAIN_TIMEOUT = 600.0  # default seconds per node; storage operators rebuild a replica before they open their budget
EVICTED_TIMEOUT = 120.0  # default seconds for evicted Pods to be ready again
ATTEMPT_TIMEOUT = 20.0  # seconds for one `kubectl drain`, which runs on a node and would outlive an interrupted cpkit
READY_BEFORE = "cpkit/ready-before-drain"  # Node annotation: workload UID -> ready Pods before the drain
RETRY = "cpkit/retry"  # set on a workload and removed at once
LISTED_BUDGETS = 10  # Longhorn has one for every node
FAILED = re.compile(r'unable to drain node "([^"]+)" due to error: ?(.*?)(?:, continuing command|$)', re.MULTILINE)
NEVER_EVICTED = "cannot delete"  # how kubectl reports Pods that no amount of waiting helps with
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
    """Cordon nodes and evict their Pods. If that fails or is interrupted, uncordon the nodes that cpkit cordoned."""
    if timeout is None:
        grace = max((int(pod.grace or 0) for pod in read_pods(cluster) if pod.node in names), default=0)
        timeout = (scaled(DRAIN_TIMEOUT) + grace) * len(names)  # the nodes may share a budget
    for budget in budgets_on(read_closed_budgets(cluster), names)[:LISTED_BUDGETS]:
        listener.say(f"{budget}; waiting up to {timeout:.0f} s")
    cordoned = {name for name, node in _read_nodes(cluster).items() if node["spec"].get("unschedulable")}
    with uncordon_on_failure(cluster, names):
        # All of them first, or Pods would move from one to the next.
        _cordon(cluster, [name for name in names if name not in cordoned], cordon=True)
        deadline = monotonic() + timeout
        while failure := _evict(cluster, names, selector, min(ATTEMPT_TIMEOUT, deadline - monotonic())):
            if halt and halt.asked:
                raise Interrupted(f"stopped draining {join(names)}", hint="Run the same command again to resume.")
            if NEVER_EVICTED in failure or monotonic() >= deadline:
                raise _explain(cluster, names, failure, timeout)
            listener.status(f"waiting for Pods to be evicted, {deadline - monotonic():.0f} s left")
            sleep(1)


@contextmanager
def uncordon_on_failure(cluster: Cluster, names: Sequence[str]) -> Iterator[None]:
    try:
        yield
    except (CpkitError, KeyboardInterrupt):
        with suppress(CpkitError):  # the first error is the one to show
            uncordon(cluster, names)
        raise


def uncordon(cluster: Cluster, names: Sequence[str]) -> None:
    """Uncordon the nodes that cpkit cordoned; those that someone else cordoned stay cordoned."""
    nodes = _read_nodes(cluster)
    _cordon(cluster, [name for name in names if name in nodes and _annotation(nodes[name], DRAINED)], cordon=False)


def _cordon(cluster: Cluster, names: Sequence[str], *, cordon: bool) -> None:
    """Cordon or uncordon nodes. The annotation tells cpkit's cordon from the user's, even after cpkit was killed."""
    change = {"metadata": {"annotations": {DRAINED: "true" if cordon else None}}, "spec": {"unschedulable": cordon}}
    _patch_nodes(cluster, names, change)


def _evict(cluster: Cluster, names: Sequence[str], selector: str, seconds: float) -> str:
    """Run `kubectl drain` for a limited time, and return its error output unless the nodes are empty."""
    limit = max(math.ceil(seconds), 1)  # kubectl takes 0 to mean no limit
    options = ("--ignore-daemonsets", "--delete-emptydir-data", f"--pod-selector={selector}", f"--timeout={limit}s")
    try:
        kubectl(cluster, "drain", *options, each=names, timeout=limit + 30)
    except CpkitError as error:
        return error.message or "kubectl gave no reason"
    return ""


def _explain(cluster: Cluster, names: Sequence[str], output: str, timeout: float) -> Refused:
    """Turn the output of the last `kubectl drain` into an error that names the budget or the Pod."""
    failed = FAILED.search(output)
    node, reason = failed.groups() if failed else (names[0], "")
    reason = (reason or output).strip().splitlines()[-1].removeprefix("error: ")
    pods = f"kubectl get pods --all-namespaces --field-selector spec.nodeName={node}"
    if NEVER_EVICTED in output:
        return Refused(f"cannot drain: {reason}", node=node, hint=f"See: {pods}\n  Then run the same command again.")
    hint = f"See which Pods are left: {pods}"
    with suppress(CpkitError):  # kubectl's own reason will do
        if budgets := budgets_on(read_closed_budgets(cluster), [node]):
            reason = join(map(str, budgets[:LISTED_BUDGETS]))
            describe = f"kubectl describe poddisruptionbudget --namespace {budgets[0].namespace} {budgets[0].name}"
            hint = f"Add replicas, relax the budget, or check the operator that manages it: {describe}"
    text = f"drain timed out after {timeout:.0f} s: {reason}"
    return Refused(text, node=node, hint=f"{hint}\n  Then run the same command again. {LONGER}")


def note_ready_pods(cluster: Cluster, names: Sequence[str]) -> None:
    """Record on the Node objects how many Pods their workloads have ready; an interrupted run's record is kept."""
    nodes, controllers = _read_nodes(cluster), {pod.controller for pod in read_pods(cluster) if pod.node in names}
    ready = {workload.uid: workload.ready for workload in read_workloads(cluster) if workload.uid in controllers}
    new = [name for name, node in nodes.items() if name in names and not _annotation(node, READY_BEFORE)]
    _patch_nodes(cluster, new, {"metadata": {"annotations": {READY_BEFORE: json.dumps(ready)}}})


def require_evicted_back(cluster: Cluster, *, timeout: float | None = None, besides: Collection[str] = ()) -> None:
    """Wait until as many Pods are ready as before the drains; a webhook or a quota may reject the replacements."""
    nodes = {name: node for name, node in _read_nodes(cluster).items() if name not in besides}
    noted = {name: text for name, node in nodes.items() if (text := _annotation(node, READY_BEFORE))}
    noted = {name: text for name, text in noted.items() if not _annotation(nodes[name], DRAINED)}
    before = {uid: ready for text in noted.values() for uid, ready in json.loads(text).items()}

    def find_short() -> list[Workload]:
        workloads = read_workloads(cluster) if before else []
        return [one for one in workloads if one.ready < min(one.wanted, before.get(one.uid, 0))]

    if besides:  # an earlier run stopped for these workloads, and their controllers may have backed off since
        _requeue(cluster, find_short())
    with timeouts_scaled(1) if timeout else nullcontext():  # --drain-timeout is exact
        short = wait_for(find_short, lambda short: not short, timeout=timeout or EVICTED_TIMEOUT)
    if short:
        raise CpkitError(
            f"Pods are missing since {join(noted)} was drained: {join(map(str, short))}",
            hint="See if new Pods were rejected: kubectl get events --all-namespaces --field-selector "
            f"reason=FailedCreate\n  No other node was drained. Once they run, run the same command again. {LONGER}",
        )
    _patch_nodes(cluster, list(noted), {"metadata": {"annotations": {READY_BEFORE: None}}})


def _requeue(cluster: Cluster, workloads: Iterable[Workload]) -> None:
    """Make controllers create missing Pods now; after repeated rejections they back off for up to 16 minutes.

    Any change to a workload requeues it, and this one leaves nothing behind.
    """
    for workload in workloads:
        for change in (f"{RETRY}=now", f"{RETRY}-"):
            with suppress(CpkitError):  # it was deleted, or may not be changed
                kubectl(cluster, "annotate", f"--namespace={workload.namespace}", workload.kind, workload.name, change)


def _read_nodes(cluster: Cluster) -> dict[str, dict[str, Any]]:
    listed = json.loads(kubectl(cluster, "get", "nodes", "--output=json"))["items"]
    return {node["metadata"]["name"]: node for node in listed}


def _annotation(node: dict[str, Any], name: str) -> str:
    return str(node["metadata"].get("annotations", {}).get(name, ""))


def _patch_nodes(cluster: Cluster, names: Sequence[str], change: dict[str, Any]) -> None:
    if names:
        kubectl(cluster, "patch", "node", "--type=merge", f"--patch={json.dumps(change)}", each=names)
