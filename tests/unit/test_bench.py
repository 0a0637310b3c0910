from pathlib import Path

import pytest

from bench.commands import compare
from bench.results import Part, Results, Row, read_results


@pytest.mark.parametrize(
    ("row", "met"),
    [
        (Row("seconds", 2.1, bound=2), False),
        (Row("a rate", 60, "Secrets/s", bound=50), True),
        (Row("a multiple", 31, peer="the floor", peer_value=10, bound=3, of_peer=True), False),
        (Row("a share", 40, "MB/s", peer="etcdctl", peer_value=100, bound=0.3, of_peer=True), True),
        (Row("none", 7), True),
    ],
)
def test_a_bound_that_is_not_met_is_said_so(row: Row, met: bool) -> None:
    assert row.met is met
    assert ("not met" in str(row)) is not met


def test_saved_results_make_the_same_page(tmp_path: Path) -> None:
    rows = (Row("`cpkit health`", 1.2, peer="etcdctl", peer_value=0.25, bound=2),)
    parts = {"health": Part("About.", "today", 1.0, rows), "backup": Part("", "today", 1.0, (), "no space left")}
    results = Results({"CPU": "2 x any"}, parts)
    results.save(tmp_path / "results.json")
    assert read_results(tmp_path / "results.json") == results
    assert "| `cpkit health` | 1.20 s | etcdctl: 0.25 s | 4.80 | at most 2 s |" in results.page()
    assert "**Failed:** no space left" in results.page()


def test_the_published_page_has_every_ratio_and_no_targets():
    slow = Row("slow", 30, peer="kubeadm", peer_value=10, bound=0.5, of_peer=True)
    repeated = Row("repeated", 77, peer="etcdctl", peer_value=11, ratio_only=True)
    page = Results({}, {"part": Part("", "today", 1.0, (slow, repeated), cpu="2 x any")}).page(published=True)
    assert "| slow | 30 s | kubeadm: 10 s | 3.00 |\n| repeated |  | etcdctl | 7.00 |\n" in page
    assert "2 x any" in page


def test_a_comparison_applies_the_target_only_to_the_time():
    ours = [Row("upgrade", 60), Row("failed, out of 10", 0, "", bound=0), Row("only ours", 1)]
    theirs = [Row("upgrade", 100), Row("failed, out of 30", 2, "", bound=0)]
    seconds, failed, unpaired = compare(ours, theirs, "abc1234", 0.5)
    assert (seconds.peer, seconds.peer_value, seconds.met) == ("abc1234", 100, False)
    assert (failed.peer, failed.peer_value, failed.met) == ("abc1234, out of 30", 2, True)
    assert unpaired == ours[2]
    assert next(compare(ours, theirs, "abc1234", 0.7)).met
    assert list(compare(ours, [], "", 0.5)) == ours
