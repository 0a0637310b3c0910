"""The page, JSON and metrics of `cpkit health`."""

import json
import re
from collections import Counter
from functools import cache

import pytest

from cpkit.health.checks import judge
from cpkit.output.health import health_json, health_page
from cpkit.output.metrics import HELP, health_metrics
from cpkit.output.terminal import Terminal
from tests.unit.cases import cases
from tests.unit.health_snapshots import NAMES, captured, snapshot_with, unreachable

SAMPLE = re.compile(r'^(cpkit_[a-z0-9_]+)\{cluster="lab"(?:,[a-z]+="(?:[^"\\]|\\.)*")*\} -?[0-9.e+-]+$')


@cache
def rendered(name: str, width: int, *, everything: bool = False) -> str:
    snapshot = captured(name)
    console = Terminal(width=width, force_terminal=False)
    with console.capture() as capture:
        console.print(health_page(snapshot, judge(snapshot), everything=everything))
    return capture.get()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("width", [80, 120])
def test_the_page_names_every_node_without_truncation(name: str, width: int) -> None:
    text = rendered(name, width)
    assert max(map(len, text.splitlines())) <= width
    assert "…" not in text
    for node in ("cp1", "cp2", "cp3", "lb1", "lb2"):
        assert re.search(rf"^ +{node} ", text, re.MULTILINE)


def test_the_page_leads_with_the_verdict_and_the_fault_tolerance() -> None:
    assert "● HEALTHY 3 voters, 3 healthy: tolerates 1 failure" in rendered("healthy", 120)
    assert "✗ NOT HEALTHY no quorum: 3 voters" in rendered("two_off", 120)


def test_the_footer_counts_the_findings_by_level() -> None:
    levels = Counter(finding.level for finding in judge(captured("one_off")))
    footer = rendered("one_off", 120).splitlines()[-1]
    assert [int(count) for count in re.findall(r"\d+", footer)] == [
        levels[level] for level in ("ok", "warn", "fail", "unknown") if levels[level]
    ]


def test_the_headline_blames_dns_and_not_the_node_when_dns_is_down() -> None:
    snapshot = snapshot_with(lambda raw: raw["nodes"]["cp1"]["host"].update(dns="timed out"))
    console = Terminal(width=120, force_terminal=False)
    with console.capture() as capture:
        console.print(health_page(snapshot, judge(snapshot)))
    assert re.search(r"cp1: .*DNS.*timed out", capture.get().splitlines()[2])


def test_passed_checks_are_listed_only_on_request() -> None:
    assert "certs.chain" not in rendered("healthy", 120)
    assert "certs.chain" in rendered("healthy", 120, everything=True)


def test_an_unreachable_node_is_reported_once() -> None:
    assert rendered("one_off", 120).count("SSH to 10.203.0.13:22 failed") == 1


@pytest.mark.parametrize("name", NAMES)
def test_json_has_a_schema_number_and_the_verdict(name: str) -> None:
    snapshot = captured(name)
    document = json.loads(health_json(snapshot, judge(snapshot)))
    assert document["schema"] == 1
    assert document["verdict"] == ("healthy" if name == "healthy" else "not healthy")
    assert set(document) == {"schema", "cluster", "verdict", "taken", "seconds", "etcd", "findings", "snapshot"}
    assert set(document["findings"][0]) == {"check", "node", "level", "text", "hint", "about"}


@cases("name", NAMES)
def test_metrics_are_well_formed_and_each_is_explained(name: str) -> None:
    snapshot = captured(name)
    lines = health_metrics(snapshot, judge(snapshot)).splitlines()
    samples = [line for line in lines if not line.startswith("#")]
    assert [line for line in samples if not SAMPLE.match(line)] == []
    assert len({line.rsplit(" ", 1)[0] for line in samples}) == len(samples)
    assert {line.split()[2] for line in lines if line.startswith("# TYPE")} <= set(HELP)


def test_unknown_values_are_absent_from_the_metrics() -> None:
    snapshot = snapshot_with(unreachable("cp3"), lambda raw: raw["nodes"]["cp1"]["host"]["disk"].update(size=0))
    metrics = health_metrics(snapshot, judge(snapshot))
    assert 'cpkit_api_ready{cluster="lab",node="cp2"} 1' in metrics
    assert 'cpkit_api_ready{cluster="lab",node="cp3"}' not in metrics
    assert 'cpkit_check_level{cluster="lab",check="node.reachable",node="cp3"} 3' in metrics
    assert 'cpkit_disk_free_ratio{cluster="lab",node="cp2"}' in metrics
    assert 'cpkit_disk_free_ratio{cluster="lab",node="cp1"}' not in metrics
    assert 'cpkit_healthy{cluster="lab"} 0' in metrics
