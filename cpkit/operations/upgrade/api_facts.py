"""What the API tells before an upgrade: Pods, kubelets, webhooks, and clients of removed versions."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from cpkit.change.refusals import Refusal
from cpkit.change.workloads import ClosedBudget, Pod, read_closed_budgets, read_pods
from cpkit.errors import CpkitError
from cpkit.inventory.cluster import Cluster, Endpoint
from cpkit.kube import Api, admin_api, kubectl
from cpkit.ssh import connect
from cpkit.versions import Version

KUBELET_SKEW = 3  # minors a kubelet may be older than an API server
METRICS_TIMEOUT = 15.0
REQUESTED = re.compile(r"^apiserver_requested_deprecated_apis\{([^}]*)\} ([0-9.e+]+)$", re.MULTILINE)
CORE_GROUPS = {"", "*", "coordination.k8s.io", "rbac.authorization.k8s.io", "discovery.k8s.io"}  # needed by Kubernetes
WEBHOOKS = "/apis/admissionregistration.k8s.io/v1"
SLICES = "/apis/discovery.k8s.io/v1/endpointslices"


@dataclass(frozen=True)
class ApiFacts:
    """What the API tells of Pods, kubelets and clients; empty where it did not answer."""

    kubelets: Mapping[str, Version] = field(default_factory=dict)
    pods: Sequence[Pod] = ()  # only those without a controller
    budgets: Sequence[ClosedBudget] = ()
    webhooks: Sequence[str] = ()  # that block Kubernetes itself
    conversions: Sequence[str] = ()  # CRDs whose objects cannot be read, as their webhook is gone
    deprecated: Collection[tuple[str, str]] = ()  # API versions in use, and the minor that removes them
    error: str = ""


def read_api_facts(cluster: Cluster) -> ApiFacts:
    found: dict[str, Any] = {}
    try:
        found["pods"] = [pod for pod in read_pods(cluster) if pod.bare]
        found["budgets"] = read_closed_budgets(cluster, read_pods(cluster))
        api = admin_api(cluster)
        found["kubelets"] = {node["metadata"]["name"]: _kubelet_version(node) for node in api.items("/api/v1/nodes")}
        kinds = ("validatingwebhookconfigurations", "mutatingwebhookconfigurations")
        lists = [each.get("webhooks") or () for kind in kinds for each in api.items(f"{WEBHOOKS}/{kind}")]
        ready = ready_services(api.items(SLICES))
        found["webhooks"] = list(blocking_webhooks(chain(*lists), ready))
        found["conversions"] = read_broken_conversions(cluster, ready)
        found["deprecated"] = _read_deprecated_apis(cluster, api)
    except CpkitError as error:
        found["error"] = str(error)
    return ApiFacts(**found)


def _kubelet_version(node: Mapping[str, Any]) -> Version:
    return Version.parse(re.split("[-+]", node["status"]["nodeInfo"]["kubeletVersion"])[0])


def ready_services(slices: Iterable[Mapping[str, Any]]) -> set[tuple[str, str]]:
    """The services that have a ready endpoint, with their namespaces."""
    return {
        (each["metadata"]["namespace"], each["metadata"].get("labels", {}).get("kubernetes.io/service-name"))
        for each in slices
        for endpoint in each["endpoints"] or ()
        if endpoint.get("conditions", {}).get("ready") is not False
    }


def blocking_webhooks(webhooks: Iterable[Mapping[str, Any]], ready: Collection[tuple[str, str]]) -> Iterator[str]:
    """Webhooks that reject every request for core resources, as their service has no ready endpoint."""
    for hook in webhooks:
        service = hook["clientConfig"].get("service")
        core = any(CORE_GROUPS & set(rule["apiGroups"]) for rule in hook.get("rules", ()))
        narrow = any(hook.get(each) for each in ("namespaceSelector", "objectSelector", "matchConditions"))
        if not service or not core or narrow or hook["failurePolicy"] != "Fail":
            continue
        if (service["namespace"], service["name"]) not in ready:
            yield f"{hook['name']} (service {service['namespace']}/{service['name']})"


def read_broken_conversions(cluster: Cluster, ready: Collection[tuple[str, str]]) -> list[str]:
    """CRDs with several versions whose conversion webhook has no ready endpoint."""
    service = ".spec.conversion.webhook.clientConfig.service"  # selected on the node, because the schemas are large
    row = f'{{.metadata.name}},{{{service}.namespace}},{{{service}.name}}{{"\\n"}}'
    listed = kubectl(cluster, "get", "customresourcedefinitions", f"--output=jsonpath={{range .items[*]}}{row}{{end}}")
    rows = [line.split(",") for line in listed.splitlines()]
    return [name for name, namespace, hook in rows if hook and (namespace, hook) not in ready]


def _read_deprecated_apis(cluster: Cluster, api: Api) -> set[tuple[str, str]]:
    """Ask every API server, as each counts only its own requests."""
    found = set()
    for node in cluster.control_plane:
        with connect(node) as connection, connection.tunnel(cluster.api_port) as (host, port):
            own = Api(Endpoint(host, port), api.context, name=node.address)
            found |= deprecated_apis_in(own.request("GET", "/metrics", timeout=METRICS_TIMEOUT))
    return found


def deprecated_apis_in(metrics: str) -> set[tuple[str, str]]:
    """The API versions that were requested and are to be removed, with the minor that removes them."""
    found = set()
    for text, value in REQUESTED.findall(metrics):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', text))
        if float(value) and labels["removed_release"]:
            name = f"{labels['group']}/{labels['version']} {labels['resource']}"
            found.add((name.removeprefix("/"), labels["removed_release"]))
    return found


def refuse_by_api(facts: ApiFacts, target: Version) -> Iterator[Refusal]:
    """Kubelets outside the version skew, and webhooks that hold up Kubernetes itself."""
    for node, kubelet in facts.kubelets.items():
        text = f"kubelet {kubelet} on Node {node} is"
        if kubelet.minor < target.minor - KUBELET_SKEW:
            hint = f"First upgrade that kubelet to {target.major}.{target.minor - KUBELET_SKEW} or newer."
            yield Refusal("kubelets", f"{text} more than {KUBELET_SKEW} minors older than {target}", hint)
        elif kubelet.minor > target.minor:
            hint = f"Upgrade to {kubelet.series} instead, or downgrade that kubelet."
            yield Refusal("kubelets", f"{text} newer than an API server of {target}", hint)
    for name in facts.webhooks:
        text = f"the webhook {name} must approve all requests, and no endpoint of its service is ready"
        yield Refusal("webhooks", text, "Start its service, or delete the webhook: it blocks Kubernetes itself.")


def advise(facts: ApiFacts, target: Version) -> Iterator[str]:
    """What to look at before an upgrade, though it does not forbid it."""
    if facts.error:
        yield f"not all of Pods, kubelets, webhooks and API versions in use were checked: {facts.error}"
    for name in facts.conversions:
        yield (
            f"objects of {name} may not be read, nor deleted with their namespaces: "
            "no endpoint of its conversion webhook is ready"
        )
    for name, removed in sorted(facts.deprecated):
        if Version.parse(f"{removed}.0") <= target:
            yield f"clients still use {name}, which {removed} removes"
