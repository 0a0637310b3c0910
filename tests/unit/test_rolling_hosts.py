"""The rolling engine on workers and load balancers: batches, drains, and their gates."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from cpkit.change import drain
from cpkit.change.passes import ApiDrainer
from cpkit.change.rolling import Engine, Halt, Pass
from cpkit.errors import CpkitError, Interrupted, Refused, Unreachable
from cpkit.health.checks import Finding
from cpkit.operations.gate import hosts_to_poll
from tests.unit.health_snapshots import host, snapshot_with, unreachable

KUBELETS = Pass("Kubelets", "", hosts=("wk1", "wk2"), disruptive=False, stops_kubelet=True, drains=True)
BALANCERS = Pass("Balancers", "", hosts=("lb1", "lb2"), disruptive=False)


def stopped(node, unit):
    return lambda raw: host(raw, node)["units"][unit].update(state="inactive", sub="dead")


def left_drained(node):
    def edit(raw):
        for name in raw["plan"]["control_plane"]:
            host(raw, name)["kube_nodes"][node].update(cordoned=True, drained=True)

    return edit


class Cluster:
    """Records what the engine does. `then` maps a recorded event to what happens at that moment."""

    def __init__(self, monkeypatch, *edits):
        self.snapshot, self.events, self.then, self.halt = snapshot_with(*edits), [], {}, Halt()
        monkeypatch.setattr(drain, "drain", lambda _, nodes, *_a, **_k: self.record("drain", nodes))
        monkeypatch.setattr(drain, "uncordon", lambda _, nodes: self.record("uncordon", nodes))
        for name in ("note_ready_pods", "require_evicted_back"):
            monkeypatch.setattr(drain, name, lambda *_a, **_k: None)

    def record(self, action, nodes):
        self.events.append(event := f"{action} {'+'.join(nodes)}")
        outcome = self.then.get(event)
        if isinstance(outcome, BaseException):
            raise outcome
        if outcome:
            self.snapshot = snapshot_with(outcome)

    def run(self, change, **options):
        return Engine(
            lambda: self.snapshot,
            lambda turn: self.record("change", turn.nodes),
            lambda *_a, **_k: nullcontext(),
            self.halt,
            step_down=lambda _, node: self.record("transfer", [node]),
            drainer=ApiDrainer(SimpleNamespace(cluster=None, listener=None), self.halt, None),
            gate_wait=0,
            back_wait=0,
            **options,
        ).run([change])


@pytest.fixture
def cluster_with(monkeypatch):
    return lambda *edits: Cluster(monkeypatch, *edits)


def visits(*batches):
    return [f"{action} {batch}" for batch in batches for action in ("drain", "change", "uncordon")]


def test_the_control_plane_goes_one_node_at_a_time_and_then_workers_in_batches(cluster_with):
    cluster = cluster_with()
    cluster.run(replace(KUBELETS, hosts=("wk1", "wk2", "cp1", "cp2", "cp3"), batch=2))
    assert cluster.events == visits("cp2", "cp3", "cp1", "wk1+wk2"), "cp1 is the etcd leader"


def test_a_node_that_an_earlier_run_left_drained_comes_first(cluster_with):
    cluster = cluster_with(left_drained("wk2"))
    cluster.run(KUBELETS)
    assert cluster.events == visits("wk2", "wk1")


def test_a_failed_change_is_uncordoned_and_stops_the_run(cluster_with):
    cluster = cluster_with()
    cluster.then["change wk1"] = CpkitError("rolled back")
    with pytest.raises(CpkitError):
        cluster.run(KUBELETS)
    assert cluster.events == visits("wk1")


@pytest.mark.parametrize(
    ("outcome", "error"), [(KeyboardInterrupt(), KeyboardInterrupt), (stopped("wk1", "kubelet"), CpkitError)]
)
def test_a_node_stays_drained_if_its_change_is_interrupted_or_leaves_it_unhealthy(cluster_with, outcome, error):
    cluster = cluster_with()
    cluster.then["change wk1"] = outcome
    with pytest.raises(error):
        cluster.run(KUBELETS)
    assert cluster.events == ["drain wk1", "change wk1"]


def test_nothing_is_drained_after_the_user_asked_to_stop(cluster_with):
    cluster = cluster_with()
    cluster.halt.asked = True
    with pytest.raises(Interrupted):
        cluster.run(KUBELETS)
    assert cluster.events == []


def test_the_gate_runs_again_after_the_drain_of_a_control_plane_node(cluster_with):
    cluster = cluster_with()
    cluster.then["drain cp1"] = unreachable("cp3")
    with pytest.raises((Refused, Unreachable)):
        cluster.run(replace(KUBELETS, hosts=("cp1",), disruptive=True))
    assert cluster.events == ["drain cp1", "uncordon cp1"]


def test_leadership_is_transferred_after_the_drain(cluster_with):
    cluster = cluster_with()
    cluster.run(replace(KUBELETS, hosts=("cp1",), disruptive=True, stops_etcd=True))
    assert cluster.events == ["drain cp1", "transfer cp1", "change cp1", "uncordon cp1"]


def test_kubelets_need_etcd_quorum_but_not_a_complete_control_plane(cluster_with):
    cluster = cluster_with(unreachable("cp3"))
    cluster.run(KUBELETS)
    assert cluster.events == visits("wk1", "wk2")
    cluster = cluster_with(unreachable("cp2"), unreachable("cp3"))
    with pytest.raises((Refused, Unreachable)):
        cluster.run(KUBELETS)
    assert cluster.events == []


def test_an_unreachable_worker_is_reported_and_never_drained(cluster_with):
    cluster = cluster_with(unreachable("wk1"))
    with pytest.raises(Unreachable) as raised:
        cluster.run(replace(KUBELETS, batch=2))
    assert (cluster.events, raised.value.node) == (visits("wk2"), "wk1")


def test_a_load_balancer_that_is_down_is_changed_first(cluster_with):
    cluster = cluster_with(stopped("lb2", "haproxy"))
    cluster.then["change lb2"] = lambda _raw: None
    cluster.run(BALANCERS)
    assert cluster.events == ["change lb2", "change lb1"]


def test_the_only_serving_load_balancer_is_not_changed(cluster_with):
    cluster = cluster_with(stopped("lb2", "haproxy"))
    with pytest.raises(Refused):
        cluster.run(replace(BALANCERS, hosts=("lb1",)), allow_degraded=True)
    assert cluster.events == []


@pytest.mark.parametrize(
    ("checks", "hosts"),
    [
        (["api.ready", "controllers.healthy"], {"cp1"}),
        (["api.ready", "lb.backends"], {"cp1", "lb1", "lb2"}),
        (["lb.serving"], {"cp1", "lb1", "lb2"}),
        (["api.ready", "etcd.lag"], None),
        (["node.peers"], None),
    ],
)
def test_a_closed_gate_polls_only_the_hosts_that_can_open_it(checks, hosts):
    cluster = SimpleNamespace(load_balancers=[SimpleNamespace(name=name) for name in ("lb1", "lb2")])
    findings = (Finding("etcd.quorum", "", "ok", ""), *(Finding(check, "cp1", "fail", "") for check in checks))
    assert hosts_to_poll(cluster, "cp1", findings) == hosts
