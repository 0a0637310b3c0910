"""One inventory variable lengthens every wait for a host."""

from pathlib import Path

import pytest

from cpkit import waiting
from cpkit.change.frame import open_change
from cpkit.inventory.cluster import Cluster, Endpoint
from cpkit.inventory.spec import ClusterSpec
from cpkit.output.progress import TextView


@pytest.mark.parametrize("scale", [1, 5])
def test_waits_during_a_change_are_scaled_and_others_are_not(scale, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    pauses = []
    monkeypatch.setattr(waiting, "sleep", pauses.append)
    monkeypatch.setattr(waiting, "monotonic", lambda: sum(pauses))

    def seconds_waited():
        pauses.clear()
        waiting.wait_for(lambda: False, bool, timeout=90)
        return sum(pauses)

    spec = ClusterSpec(cluster_name="prod", cluster_endpoint="192.0.2.1", cluster_timeout_scale=scale)
    with open_change(Cluster(Path("hosts.yml"), spec, (), (), Endpoint("192.0.2.1", 6443)), "bootstrap", TextView()):
        assert seconds_waited() == 90 * scale
    assert seconds_waited() == 90


@pytest.mark.parametrize(("scale", "pause"), [(1, 0.5), (2, 10.5), (10, 20.5)])
def test_slow_hosts_get_a_rest_after_each_check(scale, pause, monkeypatch):
    checks, pauses = [], []
    monkeypatch.setattr(waiting, "sleep", pauses.append)
    monkeypatch.setattr(waiting, "monotonic", lambda: sum(pauses) + sum(checks))
    with waiting.timeouts_scaled(scale):
        waiting.wait_for(lambda: checks.append(10), bool, timeout=90)
    assert set(pauses) == {pause}
