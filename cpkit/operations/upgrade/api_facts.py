"""Check Pods, kubelets, webhooks, and deprecated API use before an upgrade."""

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

KUBELET_SKEW = 3  # minor versions by which a kubelet may lag behind an API server
METRICS_TIMEOUT = 15.0
REQUESTED = re.compile(r"^apiserver_requested_deprecated_apis\{([^}]*)\} ([0-9.e+]+)$", re.MULTILINE)
CORE_GROUPS = {"", "*", "coordination.k8s.io", "rbac.authorization.k8s.io", "discovery.k8s.io"}  # needed by Kubernetes
WEBHOOKS = "/apis/admissionregistration.k8s.io/v1"
SLICES = "/apis/discovery.k8s.io/v1/endpointslices"


@dataclass(frozen=True)
class ApiFacts:
    """What the API reports about Pods, kubelets, and clients. Fields are empty if it did not respond."""

    kubelets: Mapping[str, Version] = field(default_factory=dict)
    pods: Sequence[Pod] = ()  # only those without a controller
    budgets: Sequence[ClosedBudget] = ()
    webhooks: Sequence[str] = ()  # unavailable webhooks that block Kubernetes itself
    conversions: Sequence[str] = ()  # CRDs whose objects are unreadable because their conversion webhook is down
    deprecated: Collection[tuple[str, str]] = ()  # API versions in use, each with the release that removes it
    error: str = ""


def read_api_facts(cluster: Cluster) -> ApiFacts:
    facts: dict[str, Any] = {}
    try:
        facts["pods"] = [pod for pod in read_pods(cluster) if pod.bare]
        facts["budgets"] = read_closed_budgets(cluster, read_pods(cluster))
        api = admin_api(cluster)
        facts["kubelets"] = {node["metadata"]["name"]: _kubelet_version(node) for node in api.items("/api/v1/nodes")}
        kinds = ("validatingwebhookconfigurations", "mutatingwebhookconfigurations")
        lists = [config.get("webhooks") or () for kind in kinds for config in api.items(f"{WEBHOOKS}/{kind}")]
        ready = ready_services(api.items(SLICES))
        facts["webhooks"] = list(blocking_webhooks(chain(*lists), ready))
        facts["conversions"] = read_broken_conversions(cluster, ready)
        facts["deprecated"] = _read_deprecated_apis(cluster, api)
    except CpkitError as error:
        facts["error"] = str(error)
    return ApiFacts(**facts)


def _kubelet_version(node: Mapping[str, Any]) -> Version:
    return Version.parse(re.split("[-+]", node["status"]["nodeInfo"]["kubeletVersion"])[0])


def ready_services(slices: Iterable[Mapping[str, Any]]) -> set[tuple[str, str]]:
    """List the Services that have a ready endpoint, as (namespace, name)."""
    return {
        (one["metadata"]["namespace"], one["metadata"].get("labels", {}).get("kubernetes.io/service-name"))
        for one in slices
        for endpoint in one["endpoints"] or ()
        if endpoint.get("conditions", {}).get("ready") is not False
    }


def blocking_webhooks(webhooks: Iterable[Mapping[str, Any]], ready: Collection[tuple[str, str]]) -> Iterator[str]:
    """List the webhooks that reject every request for core resources because their Service has no ready endpoint."""
    for hook in webhooks:
        service = hook["clientConfig"].get("service")
        core = any(CORE_GROUPS & set(rule["apiGroups"]) for rule in hook.get("rules", ()))
        narrow = any(hook.get(key) for key in ("namespaceSelector", "objectSelector", "matchConditions"))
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
    """Ask every API server, because each counts only its own requests."""
    deprecated = set()
    for node in cluster.control_plane:
        with connect(node) as connection, connection.tunnel(cluster.api_port) as (host, port):
            own = Api(Endpoint(host, port), api.context, name=node.address)
            deprecated |= deprecated_apis_in(own.request("GET", "/metrics", timeout=METRICS_TIMEOUT))
    return deprecated


def deprecated_apis_in(metrics: str) -> set[tuple[str, str]]:
    """List the deprecated API versions that clients have requested, with the release that removes each."""
    deprecated = set()
    for text, value in REQUESTED.findall(metrics):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', text))
        if float(value) and labels["removed_release"]:
            name = f"{labels['group']}/{labels['version']} {labels['resource']}"
            deprecated.add((name.removeprefix("/"), labels["removed_release"]))
    return deprecated


def refuse_by_api(facts: ApiFacts, target: Version) -> Iterator[Refusal]:
    """Refuse kubelets outside the version skew policy, and webhooks that block Kubernetes itself."""
    for node, kubelet in facts.kubelets.items():
        text = f"kubelet {kubelet} on node {node} is"
        if kubelet.minor < target.minor - KUBELET_SKEW:
            hint = f"First upgrade that kubelet to {target.major}.{target.minor - KUBELET_SKEW} or newer."
            yield Refusal("kubelets", f"{text} more than {KUBELET_SKEW} minor versions older than {target}", hint)
        elif kubelet.minor > target.minor:
            hint = f"Upgrade to {kubelet.series} instead, or downgrade that kubelet."
            yield Refusal("kubelets", f"{text} newer than the target version {target}", hint)
    for name in facts.webhooks:
        text = f"the webhook {name} must approve all requests, but its Service has no ready endpoint"
        yield Refusal(
            "webhooks", text, "Start its Pods or delete the webhook. It also blocks Kubernetes' own requests."
        )


def advise(facts: ApiFacts, target: Version) -> Iterator[str]:
    """List warnings that do not block the upgrade."""
    if facts.error:
        yield f"could not check all Pods, kubelets, webhooks, and API versions in use: {facts.error}"
    for name in facts.conversions:
        yield (
            f"objects of {name} may be unreadable, and may block namespace deletion: "
            "the conversion webhook has no ready endpoint"
        )
    for name, removed in sorted(facts.deprecated):
        if Version.parse(f"{removed}.0") <= target:
            yield f"clients still use {name}, which {removed} removes"
