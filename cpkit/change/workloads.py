"""Read the Pods, workloads and PodDisruptionBudgets that a drain affects."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from cpkit.inventory.cluster import Cluster
from cpkit.kube import kubectl

CONTROLLER = ".metadata.ownerReferences[?(@.controller==true)]"


@dataclass(frozen=True)
class Pod:
    """A Pod as a drain sees it."""

    namespace: str
    name: str
    node: str  # empty until it is scheduled
    controller: str  # the UID of its controller, if it has one
    phase: str
    grace: str  # terminationGracePeriodSeconds


@dataclass(frozen=True)
class Workload:
    """A built-in controller that keeps a number of Pods running."""

    uid: str
    kind: str
    name: str
    namespace: str
    wanted: int
    ready: int

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name} ({self.ready} of {self.wanted} ready)"


@dataclass(frozen=True)
class ClosedBudget:
    """A PodDisruptionBudget that currently allows no eviction, and one of the Pods it protects on a node."""

    namespace: str
    name: str
    node: str
    pod: str

    def __str__(self) -> str:
        return f"PodDisruptionBudget {self.namespace}/{self.name} blocks the eviction of {self.pod} from {self.node}"


def read_columns(cluster: Cluster, kinds: str, *columns: str) -> list[list[str]]:
    """Read only some fields, because the whole objects are gigabytes in a large cluster."""
    row = '{"\\t"}'.join(columns)
    wanted = f'--output=jsonpath={{range .items[*]}}{row}{{"\\n"}}{{end}}'
    return [line.split("\t") for line in kubectl(cluster, "get", kinds, "--all-namespaces", wanted).splitlines()]


def read_pods(cluster: Cluster) -> list[Pod]:
    columns = ("{.spec.nodeName}", f"{{{CONTROLLER}.uid}}", "{.status.phase}", "{.spec.terminationGracePeriodSeconds}")
    return [Pod(*row) for row in read_columns(cluster, "pods", "{.metadata.namespace}", "{.metadata.name}", *columns)]


def read_workloads(cluster: Cluster) -> list[Workload]:
    kinds = "replicasets,replicationcontrollers,statefulsets,daemonsets"
    columns = ("{.metadata.uid}", "{.kind}", "{.metadata.name}", "{.metadata.namespace}")
    # DaemonSets have the second field of each pair.
    numbers = ("{.spec.replicas}{.status.desiredNumberScheduled}", "{.status.readyReplicas}{.status.numberReady}")
    rows = read_columns(cluster, kinds, *columns, *numbers)
    return [
        Workload(uid, kind, name, namespace, int(wanted or 0), int(ready or 0))
        for uid, kind, name, namespace, wanted, ready in rows
    ]


def read_closed_budgets(cluster: Cluster) -> list[ClosedBudget]:
    """List the budgets that would block an eviction now, once for each node on which they protect a Pod."""
    listed = json.loads(kubectl(cluster, "get", "poddisruptionbudgets", "--all-namespaces", "--output=json"))["items"]
    by_namespace: dict[str, list[Mapping[str, Any]]] = {}
    for budget in filter(_is_closed, listed):
        by_namespace.setdefault(budget["metadata"]["namespace"], []).append(budget)
    if not by_namespace:
        return []
    fields = [".metadata.namespace", ".metadata.name", ".spec.nodeName", ".metadata.labels", ".status.phase"]
    fields += [".metadata.deletionTimestamp", f"{CONTROLLER}.kind", '.status.conditions[?(@.type=="Ready")].status']
    closed: dict[tuple[str, str, str], str] = {}
    for row in read_columns(cluster, "pods", *(f"{{{field}}}" for field in fields)):
        namespace, pod, node, labels, phase, terminating, controller, ready = row
        if phase != "Running" or terminating or controller in {"DaemonSet", "Node"}:
            continue
        for budget in by_namespace.get(namespace, ()):
            if _protects(budget, json.loads(labels or "{}"), ready=ready == "True"):
                closed.setdefault((namespace, budget["metadata"]["name"], node), pod)
    return [ClosedBudget(*key, pod) for key, pod in closed.items()]


def budgets_on(budgets: Sequence[ClosedBudget], nodes: Collection[str]) -> tuple[ClosedBudget, ...]:
    return tuple(budget for budget in budgets if budget.node in nodes)


def _is_closed(budget: Mapping[str, Any]) -> bool:
    """Whether a budget allows no eviction; a status from before its last change does not count."""
    status = budget.get("status", {})
    return not status.get("disruptionsAllowed") and status.get("observedGeneration") == budget["metadata"]["generation"]


def _protects(budget: Mapping[str, Any], labels: Mapping[str, str], *, ready: bool) -> bool:
    """Whether a closed budget applies to a Pod, by the rules of the eviction API."""
    spec, status = budget["spec"], budget["status"]
    enough = status["currentHealthy"] >= status["desiredHealthy"] > 0
    exempt = not ready and (enough or spec.get("unhealthyPodEvictionPolicy") == "AlwaysAllow")
    return not exempt and _selects(spec.get("selector"), labels)


def _selects(selector: Mapping[str, Any] | None, labels: Mapping[str, str]) -> bool:
    """Whether a label selector matches. An empty selector matches every Pod, and a missing one matches none."""

    def fits(key: str, operator: str, values: Sequence[str] = ()) -> bool:
        present = labels.get(key) in values if values else key in labels
        return present != (operator in {"NotIn", "DoesNotExist"})

    if selector is None:
        return False
    exactly, expressions = selector.get("matchLabels") or {}, selector.get("matchExpressions") or ()
    return exactly.items() <= labels.items() and all(fits(**expression) for expression in expressions)
