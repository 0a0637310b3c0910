"""Findings on snapshots captured from real clusters."""

import pytest

from cpkit.errors import Exit
from cpkit.health.checks import CHECKS, exit_code, judge
from cpkit.health.quorum import membership
from tests.unit.health_snapshots import NAMES, Raw, captured, document, snapshot_with, unreachable

each_snapshot = pytest.mark.parametrize("name", NAMES)


@each_snapshot
def test_findings_are_the_expected_ones(name: str) -> None:
    expected = document(name)
    findings = judge(captured(name))
    silent = {node for node, facts in captured(name).nodes.items() if facts.host is None}
    problems = [
        " ".join((finding.level, finding.check, finding.node or "cluster"))
        for finding in findings
        # The checks of a silent node itself are all unknown, which another test verifies.
        if finding.level != "ok" and (finding.node not in silent or CHECKS[finding.check].scope == "cluster")
    ]
    assert problems == expected["expected"]
    assert exit_code(findings) == expected["exit"]
    assert membership(captured(name)).words() == expected["words"]


@each_snapshot
def test_every_problem_has_a_hint(name: str) -> None:
    assert [finding for finding in judge(captured(name)) if finding.level != "ok" and not finding.hint] == []


@each_snapshot
def test_no_snapshot_contains_a_private_key(name: str) -> None:
    assert "PRIVATE KEY" not in str(document(name))


def test_every_check_reports_on_a_healthy_cluster() -> None:
    assert {finding.check for finding in judge(captured("healthy"))} == set(CHECKS)


@pytest.mark.parametrize("node", ["cp1", "cp3", "lb1", "wk1"])
def test_an_unreachable_node_makes_all_its_checks_unknown(node: str) -> None:
    findings = judge(snapshot_with(unreachable(node)))
    kinds = {"cp": {"node", "control_plane", "kubelet"}, "lb": {"node", "load_balancer"}, "wk": {"kubelet"}}[node[:2]]
    for check in CHECKS.values():
        if check.scope in kinds:
            assert [finding.level for finding in findings if finding.check == check.name and finding.node == node] == [
                "unknown"
            ]
    assert exit_code(findings) == Exit.UNKNOWN


def test_two_unreachable_nodes_are_not_a_lost_quorum_while_reads_succeed() -> None:
    findings = judge(snapshot_with(unreachable("cp1"), unreachable("cp2")), ["etcd.quorum"])
    assert [finding.level for finding in findings] == ["unknown"]
    assert "accepts writes" in findings[0].text


def no_known_servers(raw: Raw) -> None:
    raw["etcd"]["servers"] = None


def test_without_any_answer_everything_is_unknown() -> None:
    all_nodes = ("cp1", "cp2", "cp3", "lb1", "lb2", "wk1", "wk2")
    snapshot = snapshot_with(*map(unreachable, all_nodes), lambda raw: raw.update(endpoint=None), no_known_servers)
    findings = judge(snapshot)
    assert {finding.level for finding in findings} == {"unknown"}
    assert exit_code(findings) == Exit.UNKNOWN
