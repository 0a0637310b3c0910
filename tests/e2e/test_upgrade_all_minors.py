"""Upgrade through all supported minors with one command, under load."""

import json
from itertools import pairwise
from typing import Any

import pytest

from cpkit.binaries.fetch import ensure
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, bootstrap, uids
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.load import load
from tests.e2e.test_upgrade import all_at, versions

pytestmark = pytest.mark.long(minutes=18)

MINORS = list(version_table().minors.values())
EACH, PACE = 1, 0.045  # clients of each kind, and seconds between two requests of one: at most 66 a second
MIN_RATE = 50.0  # requests a second


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    for minor in MINORS:
        ensure(minor.kubernetes, minor.etcd)
    oldest = MINORS[0].kubernetes.series
    return bootstrap(make_lab(nodes=3, balancers=2, version=oldest), tmp_path_factory.mktemp("kubeconfig"))


def reports(cluster: Cluster) -> list[dict[str, Any]]:
    """Return the report of each upgrade, oldest first."""
    return [json.loads((run / "report.json").read_text()) for run in cluster.lab.runs("upgrade")]


def test_one_command_upgrades_over_all_minors_without_a_failed_request(cluster: Cluster) -> None:
    before, target = uids(cluster), MINORS[-1]
    with load(cluster.kubeconfig, EACH, PACE) as clients:
        words = ("-i", cluster.lab.name, "--to", target.kubernetes.series, "--yes", "--no-backup")
        done = run_cpkit("upgrade", "rolling", *words, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    upgrades = reports(cluster)
    durations = [f"{each['seconds']:.0f} s to {each['target']['cluster_kubernetes_version']}" for each in upgrades]
    print(clients, *durations)  # noqa: T201 - a measurement
    assert [(str(a.kubernetes), str(b.kubernetes)) for a, b in pairwise(MINORS)] == [
        (upgrade["versions"]["before"]["cp1"]["kube-apiserver"], upgrade["versions"]["after"]["cp1"]["kube-apiserver"])
        for upgrade in upgrades
    ]
    assert versions(cluster) == all_at(str(target.kubernetes), str(target.etcd))
    assert not clients.errors, clients
    assert not clients.lost_writes()
    assert clients.rate > MIN_RATE, clients
    assert not clients.too_slow()
    assert all(upgrade["availability"]["failed"] == 0 for upgrade in upgrades)
    assert all(upgrade["raft_terms_passed"] <= 1 for upgrade in upgrades), "one change of etcd's leader"
    assert before <= uids(cluster)
    assert cluster.wait_until_healthy().rc == 0
    left = run_cpkit("plan", "-i", cluster.lab.name, timeout=TIMEOUT)
    assert left.returncode == 0, left.stdout + left.stderr
    page = cluster.lab.runs("upgrade")[-1] / "report.html"
    assert page.read_text().startswith("<!doctype html>")
