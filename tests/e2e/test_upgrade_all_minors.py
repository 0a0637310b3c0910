"""Upgrade a single node: through all supported minor versions, and with a rollback-safe upgrade that is finalized."""

import json
from itertools import pairwise

import pytest

from cpkit.binaries.fetch import ensure
from cpkit.errors import Exit
from cpkit.versions import Version, version_table
from tests.e2e.cluster import bootstrap, uids
from tests.e2e.upgrades import FROM, OLD_ETCD, TO, UNATTENDED, assert_versions, emulated_minors

pytestmark = pytest.mark.long(minutes=12)

MINORS = list(version_table().minors.values())


def test_one_command_upgrades_through_all_minors(make_lab, tmp_path):
    for minor in MINORS:
        ensure(minor.kubernetes, minor.etcd)
    lab = make_lab(nodes=1, balancers=0, version=MINORS[0].kubernetes.series, addons=False)
    cluster, newest = bootstrap(lab, tmp_path), MINORS[-1]
    before = uids(cluster)
    lab.cpkit("upgrade", "rolling", "--to", newest.kubernetes.series, *UNATTENDED)
    reports = [json.loads((run / "report.json").read_text()) for run in lab.runs("upgrade")]
    upgrades = [
        tuple(report["versions"][when]["cp1"]["kube-apiserver"] for when in ("before", "after")) for report in reports
    ]
    assert upgrades == list(pairwise(str(minor.kubernetes) for minor in MINORS))
    assert_versions(cluster, newest.kubernetes, newest.etcd)
    assert before <= uids(cluster)
    cluster.wait_until_healthy()
    lab.cpkit("plan")
    assert (lab.runs("upgrade")[-1] / "report.html").read_text().startswith("<!doctype html>")


def test_finalize_ends_the_emulation_and_rules_out_a_rollback(make_lab, tmp_path):
    lab = make_lab(nodes=1, balancers=0, addons=False)
    cluster = bootstrap(lab, tmp_path)
    lab.cpkit("upgrade", "rolling", "--to", TO, "--rollback-safe", *UNATTENDED)
    assert_versions(cluster, TO, OLD_ETCD, kubelets=FROM)
    assert emulated_minors(cluster) == {FROM.series}

    lab.cpkit("upgrade", "finalize", *UNATTENDED)
    assert_versions(cluster, TO, OLD_ETCD)
    assert emulated_minors(cluster) == {Version.parse(TO).series}
    assert ("api.emulation", "") not in cluster.wait_until_healthy().problems("warn")

    starts = cluster.unit_starts()
    assert (
        "--rollback-safe" in lab.cpkit("upgrade", "rollback", "--to", str(FROM), *UNATTENDED, code=Exit.REFUSED).stderr
    )
    assert lab.json("upgrade", "rolling", "--to", TO, *UNATTENDED)["turns"] == []
    assert cluster.unit_starts() == starts
    cluster.assert_bootstrap_changes_nothing()
