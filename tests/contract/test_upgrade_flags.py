"""Flags that the target version does not accept are found by running its binaries."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cpkit.binaries.cache import Binary
from cpkit.binaries.fetch import ensure
from cpkit.change.binaries import refuse_flags
from cpkit.change.components import Target
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.versions import version_table

ROW = version_table().minors[version_table().default]
TARGET = Target(ROW.kubernetes, ROW.etcd)


@pytest.fixture(scope="module")
def binaries() -> dict[str, Binary]:
    return ensure(TARGET.kubernetes, TARGET.etcd)


def cluster(**variables: Any) -> Cluster:
    example = load_inventory(Path(__file__).parents[2] / "inventories" / "example")
    return replace(example, spec=example.spec.model_copy(update=variables))


@pytest.mark.parametrize(
    ("variables", "component", "message"),
    [
        ({"etcd_extra_args": {"no-such-flag": "1"}}, "etcd", "flag provided but not defined: -no-such-flag"),
        ({"kube_apiserver_extra_args": {"insecure-port": "0"}}, "kube-apiserver", "unknown flag: --insecure-port"),
        ({"kube_scheduler_extra_args": {"v": "loud"}}, "kube-scheduler", 'invalid argument "loud"'),
        ({"cluster_feature_gates": {"NoSuchGate": True}}, "kube-apiserver", "unrecognized feature gate: NoSuchGate"),
        (
            {"cluster_feature_gates": {"NoSuchGate": True}},
            "kube-controller-manager",
            "unrecognized feature gate: NoSuchGate",
        ),
    ],
)
def test_unknown_flags_and_feature_gates_are_refused(
    binaries: dict[str, Binary], variables: dict[str, Any], component: str, message: str
) -> None:
    refusals = list(refuse_flags(cluster(**variables), TARGET, binaries))
    assert any(refusal.text.startswith(component) and message in refusal.text for refusal in refusals)


def test_known_flags_are_accepted(binaries: dict[str, Binary]) -> None:
    known = cluster(
        etcd_extra_args={"snapshot-count": "20000"},
        kube_apiserver_extra_args={"audit-log-maxage": "90", "v": "3"},
        kube_controller_manager_extra_args={"node-monitor-period": "2s"},
        cluster_feature_gates={"AllAlpha": False},
    )
    assert list(refuse_flags(known, TARGET, binaries)) == []
