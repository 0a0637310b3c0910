"""Read the Pods, workloads and PodDisruptionBudgets that a drain affects."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlencode

from cpkit.inventory.cluster import Cluster
from cpkit.kube import METADATA_LIST, tunneled_api

MIRROR = "kubernetes.io/config.mirror"  # the annotation of a static Pod's copy in the API
FINISHED = {"Succeeded", "Failed"}
WORKLOADS = {
    "replicasets": "/apis/apps/v1",
    "statefulsets": "/apis/apps/v1",
    "daemonsets": "/apis/apps/v1",
    "replicationcontrollers": "/api/v1",
}


@dataclass(frozen=True)
class Pod:
    """The fields of a Pod that matter to a drain."""

    namespace: str
    name: str
    node: str
    controller: str  # the UID of its controller, if it has one
    phase: str
    uid: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    grace: int = 0  # terminationGracePeriodSeconds
    ready: bool = False
    terminating: bool = False
    stays: bool = False  # a drain skips static Pods, and DaemonSet Pods that have not finished

    @property
    def bare(self) -> bool:
        """Whether evicting the Pod would end it for good, because no controller would recreate it."""
        return not (self.controller or self.stays or self.phase in FINISHED)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class Workload:
    """A built-in controller that keeps a number of Pods running."""

    path: str  # in the API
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


def read_pods(cluster: Cluster, nodes: Collection[str] | None = None, selector: str = "") -> Iterator[Pod]:
    """Yield the Pods on the given nodes, or on all nodes, that match a label selector."""
    api = tunneled_api(cluster.control_plane)
    for fields in ["spec.nodeName!="] if nodes is None else [f"spec.nodeName={node}" for node in nodes]:
        query = urlencode({"fieldSelector": fields, "labelSelector": selector})
        yield from map(_parse_pod, api.items(f"/api/v1/pods?{query}"))


def _parse_pod(pod: Mapping[str, Any]) -> Pod:
    metadata, spec, status = pod["metadata"], pod["spec"], pod["status"]
    owner: Mapping[str, str] = next((ref for ref in metadata.get("ownerReferences", ()) if ref.get("controller")), {})
    phase, daemon = status.get("phase", ""), (owner.get("apiVersion"), owner.get("kind")) == ("apps/v1", "DaemonSet")
    return Pod(
        namespace=metadata["namespace"],
        name=metadata["name"],
        node=spec["nodeName"],
        controller=owner.get("uid", ""),
        phase=phase,
        uid=metadata["uid"],
        labels=metadata.get("labels", {}),
        grace=spec.get("terminationGracePeriodSeconds", 0),
        ready=("Ready", "True") in [(state["type"], state["status"]) for state in status.get("conditions", ())],
        terminating="deletionTimestamp" in metadata,
        stays=MIRROR in metadata.get("annotations", {}) or (daemon and phase not in FINISHED),
    )


def find_workloads(cluster: Cluster, uids: Collection[str]) -> list[str]:
    """Return the API paths of the workloads with these UIDs."""
    return [
        f"{group}/namespaces/{workload['metadata']['namespace']}/{resource}/{workload['metadata']['name']}"
        for resource, group in WORKLOADS.items()
        if uids
        for workload in tunneled_api(cluster.control_plane).items(f"{group}/{resource}", accept=METADATA_LIST)
        if workload["metadata"]["uid"] in uids
    ]


def read_workloads(cluster: Cluster, paths: Iterable[str]) -> Iterator[Workload]:
    """Yield the workloads at these API paths that still exist."""
    for path in paths:
        if workload := tunneled_api(cluster.control_plane).get(path):
            metadata, status = workload["metadata"], workload["status"]
            # DaemonSets have the second field of each pair.
            wanted = workload["spec"].get("replicas", status.get("desiredNumberScheduled", 0))
            ready = status.get("readyReplicas", status.get("numberReady", 0))
            yield Workload(
                path, metadata["uid"], workload["kind"], metadata["name"], metadata["namespace"], wanted, ready
            )


def read_closed_budgets(cluster: Cluster, pods: Iterable[Pod]) -> tuple[ClosedBudget, ...]:
    """List the budgets that would block the eviction of one of the Pods now, once for each node."""
    by_namespace: dict[str, list[dict[str, Any]]] = {}
    for budget in filter(_is_closed, tunneled_api(cluster.control_plane).items("/apis/policy/v1/poddisruptionbudgets")):
        by_namespace.setdefault(budget["metadata"]["namespace"], []).append(budget)
    closed: dict[tuple[str, str, str], str] = {}
    for pod in pods if by_namespace else ():
        for budget in by_namespace.get(pod.namespace, ()):
            if _protects(budget, pod):
                closed.setdefault((pod.namespace, budget["metadata"]["name"], pod.node), pod.name)
    return tuple(ClosedBudget(*key, pod) for key, pod in closed.items())


def budgets_on(budgets: Sequence[ClosedBudget], nodes: Collection[str]) -> tuple[ClosedBudget, ...]:
    return tuple(budget for budget in budgets if budget.node in nodes)


def _is_closed(budget: Mapping[str, Any]) -> bool:
    """Whether a budget allows no eviction; a status from before its last change does not count."""
    status = budget.get("status", {})
    return not status.get("disruptionsAllowed") and status.get("observedGeneration") == budget["metadata"]["generation"]


def _protects(budget: Mapping[str, Any], pod: Pod) -> bool:
    """Whether a closed budget applies to a Pod, by the rules of the eviction API."""
    if pod.phase != "Running" or pod.terminating or pod.stays:
        return False
    spec, status = budget["spec"], budget["status"]
    enough = status["currentHealthy"] >= status["desiredHealthy"] > 0
    exempt = not pod.ready and (enough or spec.get("unhealthyPodEvictionPolicy") == "AlwaysAllow")
    return not exempt and _selects(spec.get("selector"), pod.labels)


def _selects(selector: Mapping[str, Any] | None, labels: Mapping[str, str]) -> bool:
    """Whether a label selector matches. An empty selector matches every Pod, and a missing one matches none."""

    def fits(key: str, operator: str, values: Sequence[str] = ()) -> bool:
        present = labels.get(key) in values if values else key in labels
        return present != (operator in {"NotIn", "DoesNotExist"})

    if selector is None:
        return False
    exactly, expressions = selector.get("matchLabels") or {}, selector.get("matchExpressions") or ()
    return exactly.items() <= labels.items() and all(fits(**expression) for expression in expressions)
