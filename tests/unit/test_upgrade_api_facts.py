"""What an upgrade reads from the API: deprecated API versions, kubelets and webhooks."""

from typing import Any

from cpkit.operations.upgrade.api_facts import (
    ApiFacts,
    advise,
    blocking_webhooks,
    deprecated_apis_in,
    ready_services,
    refuse_by_api,
)
from cpkit.versions import Version
from tests.unit.cases import cases

TO = Version(1, 37, 2)
METRICS = """\
# TYPE apiserver_requested_deprecated_apis gauge
apiserver_requested_deprecated_apis{group="",removed_release="",resource="endpoints",subresource="",version="v1"} 1
apiserver_requested_deprecated_apis{group="flowcontrol.apiserver.k8s.io",removed_release="1.37",resource="flowschemas",\
subresource="",version="v1beta3"} 1
apiserver_requested_deprecated_apis{group="old.k8s.io",removed_release="1.38",resource="things",version="v1"} 0
"""


def test_deprecated_api_versions_in_use_are_read_from_the_metrics() -> None:
    assert deprecated_apis_in(METRICS) == {("flowcontrol.apiserver.k8s.io/v1beta3 flowschemas", "1.37")}


def test_only_api_versions_that_the_target_lacks_are_named() -> None:
    (line,) = advise(ApiFacts(deprecated={("a/v1 b", "1.37"), ("c/v1 d", "1.38")}), TO)
    assert "a/v1 b, which 1.37 removes" in line


@cases(
    ("kubelet", "refused"),
    [((1, 33, 0), True), ((1, 34, 9), False), ((1, 36, 3), False), ((1, 37, 9), False), ((1, 38, 0), True)],
)
def test_kubelets_must_be_within_the_skew_of_the_target(kubelet: tuple[int, int, int], *, refused: bool) -> None:
    refusals = list(refuse_by_api(ApiFacts({"worker-1": Version(*kubelet), "worker-2": Version(1, 36, 0)}), TO))
    assert ["worker-1" in refusal.text for refusal in refusals] == [True] * refused


def webhook(**changes: Any) -> dict[str, Any]:
    return {
        "name": "all.example.org",
        "clientConfig": {"service": {"namespace": "guard", "name": "judge"}},
        "rules": [{"apiGroups": [""], "resources": ["configmaps"]}],
        "failurePolicy": "Fail",
        **changes,
    }


def endpoint_slice(*, ready: bool | None = True, name: str = "judge") -> dict[str, Any]:
    labels = {"kubernetes.io/service-name": name}
    return {"metadata": {"namespace": "guard", "labels": labels}, "endpoints": [{"conditions": {"ready": ready}}]}


@cases(
    ("changes", "slices", "blocks"),
    [
        ({}, [], True),
        ({}, [endpoint_slice(ready=False)], True),
        ({}, [endpoint_slice(name="other")], True),
        ({}, [endpoint_slice()], False),
        ({}, [endpoint_slice(ready=None)], False),  # counts as ready, as for Kubernetes itself
        ({"failurePolicy": "Ignore"}, [], False),
        ({"rules": [{"apiGroups": ["example.org"]}]}, [], False),
        ({"rules": [{"apiGroups": ["*"]}]}, [], True),
        ({"namespaceSelector": {"matchLabels": {"guarded": "yes"}}}, [], False),
        ({"clientConfig": {"url": "https://192.0.2.7"}}, [], False),
    ],
)
def test_a_webhook_blocks_if_it_must_approve_everything_and_has_no_endpoint(
    changes: dict[str, Any], slices: list[dict[str, Any]], *, blocks: bool
) -> None:
    blocking = list(blocking_webhooks([webhook(**changes)], ready_services(slices)))
    assert ["guard/judge" in refusal for refusal in blocking] == [True] * blocks
    assert [refusal.rule for refusal in refuse_by_api(ApiFacts(webhooks=blocking), TO)] == ["webhooks"] * blocks
