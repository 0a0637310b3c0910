"""The rolling engine on clusters of three and five: order, gates, failures and interruptions."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from itertools import combinations

import pytest

from cpkit.change.rolling import Engine, Halt, Pass, Turn, pending_nodes, stop_after_node
from cpkit.errors import CpkitError, Exit, Interrupted, Refused, Unreachable
from cpkit.etcd.client import MemberStatus
from cpkit.health.maintenance import next_leader
from cpkit.output.progress import JsonView
from cpkit.snapshot.model import NodeFacts, Snapshot
from tests.unit.health_snapshots import Raw, snapshot_with

MARK = "/etc/mark"
Hook = Callable[[Turn], None]


def five_nodes(raw: Raw) -> None:
    """Add two nodes, copies of the third."""
    nodes, etcd, plan = raw["nodes"], raw["etcd"], raw["plan"]
    for number in (4, 5):
        name, address, member = f"cp{number}", f"10.203.0.{10 + number}", f"{number:x}" * 8
        plan["control_plane"][name] = address
        host = {**nodes["cp3"]["host"], "peers": {}}
        nodes[name] = {**nodes["cp3"], "name": name, "address": address, "host": host}
        sans = [address, "127.0.0.1", *plan["extra_sans"], plan["endpoint_host"], plan["service_address"]]
        nodes[name]["certificates"] = [{**certificate, "sans": sans} for certificate in nodes["cp3"]["certificates"]]
        etcd["members"].append({"id": member, "name": name, "peer_urls": [f"https://{address}:2380"]})
        etcd["statuses"][name] = {**etcd["statuses"]["cp3"], "id": member}
        for balancer in ("lb1", "lb2"):
            servers = nodes[balancer]["host"]["servers"]
            servers[name] = servers["cp3"]


BASE = {3: snapshot_with(), 5: snapshot_with(five_nodes)}
NODES = {size: tuple(BASE[size].control_plane) for size in BASE}


@cache
def node_facts(size: int, name: str, mark: int, *, unhealthy: bool) -> NodeFacts:
    """Return the facts of a node with this mark."""
    facts = BASE[size].nodes[name]
    assert facts.host is not None
    files = {**facts.host.files, MARK: str(mark)}
    probes = {**facts.host.probes, "readyz": replace(facts.host.probes["readyz"], status=500 if unhealthy else 200)}
    return replace(facts, host=replace(facts.host, files=files, probes=probes))


@cache
def member_status(size: int, name: str, leader: str) -> MemberStatus:
    """Return the status of a member that follows another."""
    statuses = BASE[size].etcd.statuses
    return replace(statuses[name], leader=statuses[leader].id)


@cache
def snapshot_of(
    size: int, leader: str, marks: tuple[int, ...], unreachable: frozenset[str], unhealthy: frozenset[str]
) -> Snapshot:
    """Return a snapshot of a cluster in this state."""
    base = BASE[size]
    nodes, statuses = dict(base.nodes), dict(base.etcd.statuses)
    for name, mark in zip(base.control_plane, marks, strict=True):
        nodes[name] = node_facts(size, name, mark, unhealthy=name in unhealthy)
        statuses[name] = member_status(size, name, leader)
        if name in unreachable:
            nodes[name] = replace(nodes[name], host=None, certificates=(), error="no answer", hint="Look.")
            statuses[name] = MemberStatus(error="no answer")
    return replace(base, nodes=nodes, etcd=replace(base.etcd, statuses=statuses))


class FakeCluster:
    """A cluster whose nodes can be marked, unreachable and unhealthy; a playbook marks a node."""

    def __init__(self, size: int = 3, *, leader: str = "cp2", marked: tuple[str, ...] = ()) -> None:
        self.size, self.base, self.leader = size, BASE[size], leader
        self.marks = dict.fromkeys(marked, 1)
        self.unreachable: set[str] = set()
        self.unhealthy: set[str] = set()
        self.played: list[str] = []
        self.handovers: list[tuple[str, str]] = []
        self.on_play: Hook = lambda _: None
        self.timeout = 0.02  # seconds; long only where the wait should succeed

    def probe(self) -> Snapshot:
        marks = tuple(self.marks.get(name, 0) for name in self.base.control_plane)
        return snapshot_of(self.size, self.leader, marks, frozenset(self.unreachable), frozenset(self.unhealthy))

    def play(self, turn: Turn) -> None:
        self.played.append(turn.node)
        assert turn.node not in self.unreachable
        self.marks[turn.node] = int(turn.change.variables["mark"])
        self.on_play(turn)

    def step_down(self, snapshot: Snapshot, node: str) -> None:
        assert node == self.leader
        self.leader = next_leader(snapshot, node)
        self.handovers.append((node, self.leader))

    def run(self, *passes: Pass, halt: Halt | None = None, allow_degraded: bool = False) -> tuple[Turn, ...]:
        @contextmanager
        def step(_name: str, **_: object) -> Iterator[None]:
            yield

        engine = Engine(
            self.probe,
            self.play,
            step,
            halt or Halt(),
            allow_degraded,
            self.step_down,
            gate_wait=self.timeout,
            back_wait=self.timeout,
            pause=0.01,
        )
        return engine.run(passes or (mark(1),))


def mark(level: int, *, stops_etcd: bool = False) -> Pass:
    """Return a pass that is done on nodes with at least this mark."""

    def done(snapshot: Snapshot, node: str) -> bool:
        host = snapshot.nodes[node].host
        assert host is not None, "only nodes that answered are asked about"
        return int(host.files[MARK]) >= level

    return Pass(f"Mark {level}", "mark.yml", done, {"mark": str(level)}, stops_etcd=stops_etcd)


def subsets(nodes: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    for count in range(len(nodes) + 1):
        yield from combinations(nodes, count)


@pytest.mark.parametrize("size", [3, 5])
def test_a_run_does_what_an_earlier_one_left_with_the_leader_last(size: int) -> None:
    for leader in NODES[size]:
        for marked in subsets(NODES[size]):
            fake = FakeCluster(size, leader=leader, marked=marked)
            fake.run()
            left = [name for name in NODES[size] if name not in marked]
            assert fake.played == sorted(left, key=lambda name, leader=leader: name == leader)  # type: ignore[misc]
            assert set(fake.marks) == set(NODES[size])


@pytest.mark.parametrize("size", [3, 5])
def test_a_run_killed_in_any_turn_resumes_and_no_node_is_done_twice(size: int) -> None:
    for count in range(size):
        for changed in (True, False):
            fake = FakeCluster(size)

            def kill(turn: Turn, fake: FakeCluster = fake, count: int = count, changed: bool = changed) -> None:
                if len(fake.played) == count + 1:
                    if not changed:
                        del fake.marks[turn.node]
                    raise KeyboardInterrupt

            fake.on_play = kill
            with pytest.raises(KeyboardInterrupt):
                fake.run()
            assert len(fake.marks) == count + changed
            fake.on_play = lambda _: None
            fake.run()
            assert set(fake.marks) == set(NODES[size])
            assert len(fake.played) == size + (not changed)


def test_the_current_leader_is_last_even_if_leadership_moves() -> None:
    fake = FakeCluster(5, leader="cp1")

    def move(turn: Turn) -> None:
        fake.leader = {"cp2": "cp3", "cp4": "cp5"}.get(turn.node, fake.leader)

    fake.on_play = move
    fake.run()
    assert fake.played == ["cp2", "cp1", "cp4", "cp3", "cp5"]


@pytest.mark.parametrize("size", [3, 5])
def test_the_leader_hands_over_before_its_etcd_stops_and_once_a_pass(size: int) -> None:
    for leader in NODES[size]:
        fake = FakeCluster(size, leader=leader)
        leaders: list[str] = []

        def record(_turn: Turn, fake: FakeCluster = fake, leaders: list[str] = leaders) -> None:
            leaders.append(fake.leader)

        fake.on_play = record
        fake.run(mark(1, stops_etcd=True))
        assert [before for before, _ in fake.handovers] == [leader]
        assert fake.played[-1] == leader
        assert all(node != leader for node, leader in zip(fake.played, leaders, strict=True))
        fake.run(mark(2))
        assert len(fake.handovers) == 1


def test_a_pass_is_done_on_all_nodes_before_the_next_begins() -> None:
    fake = FakeCluster()
    turns = fake.run(mark(1), mark(2))
    assert [(turn.change.name, turn.node) for turn in turns] == [
        (name, node) for name in ("Mark 1", "Mark 2") for node in ("cp1", "cp3", "cp2")
    ]


def test_a_cluster_that_is_done_is_not_touched() -> None:
    fake = FakeCluster(marked=NODES[3])
    assert fake.run() == ()
    assert pending_nodes(mark(1), fake.probe()) == ()


def test_a_failed_playbook_stops_the_run() -> None:
    fake = FakeCluster()

    def fail(turn: Turn) -> None:
        raise CpkitError("it failed", node=turn.node)

    fake.on_play = fail
    with pytest.raises(CpkitError, match="cp1: it failed"):
        fake.run()
    assert fake.played == ["cp1"]


def test_a_playbook_that_succeeds_without_effect_stops_the_run() -> None:
    fake = FakeCluster()
    fake.on_play = lambda _: fake.marks.clear()
    with pytest.raises(CpkitError, match=r"Mark 1 on cp1: the host did not become healthy: rolling\.done") as caught:
        fake.run()
    assert caught.value.code == Exit.FAILED
    assert fake.played == ["cp1"]


def test_a_node_that_does_not_come_back_stops_the_run() -> None:
    fake = FakeCluster()
    fake.on_play = lambda turn: fake.unhealthy.add(turn.node)
    with pytest.raises(CpkitError, match=r"Mark 1 on cp1: the host did not become healthy: api.ready") as caught:
        fake.run()
    assert caught.value.code == Exit.FAILED
    assert fake.played == ["cp1"]


def test_a_node_that_no_longer_answers_stops_the_run_as_unknown() -> None:
    fake = FakeCluster()
    fake.on_play = lambda turn: fake.unreachable.add(turn.node)
    with pytest.raises(Unreachable, match="no answer") as caught:
        fake.run()
    assert caught.value.code == Exit.UNKNOWN
    assert fake.played == ["cp1"]


def test_a_slow_node_is_waited_for() -> None:
    fake = FakeCluster()
    fake.timeout = 60
    readings: list[Snapshot] = []

    def probe() -> Snapshot:
        readings.append(FakeCluster.probe(fake))
        fake.unhealthy.clear()
        return readings[-1]

    fake.on_play = lambda turn: fake.unhealthy.add(turn.node)
    fake.probe = probe  # type: ignore[method-assign]
    fake.run()
    assert fake.played == ["cp1", "cp3", "cp2"]
    assert len(readings) == 1 + 2 * 3


def test_an_unhealthy_node_blocks_all_others() -> None:
    fake = FakeCluster(marked=("cp1",))
    fake.unhealthy.add("cp1")
    with pytest.raises(Refused, match=r"cp3 is not safe to change: api.ready: cp1") as caught:
        fake.run()
    assert caught.value.code == Exit.REFUSED
    assert fake.played == []


def test_an_unhealthy_node_itself_is_changed_in_its_turn() -> None:
    fake = FakeCluster()
    fake.unhealthy.add("cp1")
    fake.on_play = lambda turn: fake.unhealthy.discard(turn.node)
    fake.run()
    assert fake.played == ["cp1", "cp3", "cp2"]


def test_a_node_that_is_down_comes_first_even_as_the_leader() -> None:
    for name in NODES[3]:
        fake = FakeCluster()
        probe = fake.probe

        def probe_once(fake: FakeCluster = fake, probe: Callable[[], Snapshot] = probe, name: str = name) -> Snapshot:
            snapshot = probe()
            return snapshot if fake.marks else down(snapshot, name)

        fake.probe = probe_once  # type: ignore[method-assign]
        fake.run()
        assert fake.played[0] == name


def down(snapshot: Snapshot, name: str) -> Snapshot:
    """A snapshot in which a node's API server has failed."""
    facts = snapshot.nodes[name]
    assert facts.host is not None
    units = {**facts.host.units, "kube-apiserver": replace(facts.host.units["kube-apiserver"], state="failed")}
    return replace(snapshot, nodes={**snapshot.nodes, name: replace(facts, host=replace(facts.host, units=units))})


def test_an_unreachable_node_blocks_all_others() -> None:
    fake = FakeCluster(5)
    fake.unreachable.add("cp3")
    with pytest.raises(Unreachable, match="no answer"):
        fake.run()
    assert fake.played == []


def test_with_allow_degraded_the_rest_is_done_and_the_unreachable_node_is_named() -> None:
    fake = FakeCluster(5)
    fake.unreachable.add("cp3")
    with pytest.raises(Unreachable, match="cp3: cannot determine whether the host was changed") as caught:
        fake.run(allow_degraded=True)
    assert caught.value.code == Exit.UNKNOWN
    assert fake.played == ["cp1", "cp4", "cp5", "cp2"]


def test_with_allow_degraded_earlier_problems_do_not_fail_the_change() -> None:
    fake = FakeCluster()
    fake.unhealthy.update(NODES[3])
    turns = fake.run(allow_degraded=True)
    assert [turn.node for turn in turns] == ["cp1", "cp3", "cp2"]
    assert all("api.ready" in turn.ignore for turn in turns)


def test_allow_degraded_does_not_lower_the_quorum_floor() -> None:
    fake = FakeCluster()
    fake.unreachable.add("cp3")
    with pytest.raises(Refused, match=r"gate\.floor"):
        fake.run(allow_degraded=True)
    assert fake.played == []


def test_a_requested_stop_finishes_the_node_and_begins_no_other() -> None:
    fake, halt = FakeCluster(), Halt()
    fake.on_play = lambda _: setattr(halt, "asked", True)
    with pytest.raises(Interrupted, match="stopped before cp3") as caught:
        fake.run(halt=halt)
    assert "cp3, cp2" in caught.value.hint
    assert fake.marks == {"cp1": 1}
    fake.run()
    assert fake.played == ["cp1", "cp3", "cp2"]


def test_the_first_ctrl_c_requests_a_stop_and_the_second_interrupts(capsys: pytest.CaptureFixture[str]) -> None:
    before = signal.getsignal(signal.SIGINT)  # a shell has its background jobs ignore it
    with pytest.raises(KeyboardInterrupt), stop_after_node(JsonView()) as halt:  # noqa: PT012
        os.kill(os.getpid(), signal.SIGINT)
        assert halt.asked
        assert "stopping after this node" in capsys.readouterr().out
        os.kill(os.getpid(), signal.SIGINT)
    assert signal.getsignal(signal.SIGINT) is before


def test_a_node_that_is_briefly_not_done_is_waited_for_and_never_touched_twice() -> None:
    fake = FakeCluster()
    fake.timeout = 5.0
    restarted: list[str] = []

    def lose_mark_briefly(turn: Turn) -> None:
        if turn.node == "cp3":
            fake.marks["cp1"] = 0  # as while a process restarts
            restarted.append(turn.node)

    probe = fake.probe

    def probe_once() -> Snapshot:
        snapshot = probe()
        if restarted and fake.marks["cp3"]:
            fake.marks["cp1"] = 1  # it is back at the next reading
        return snapshot

    fake.on_play = lose_mark_briefly
    fake.probe = probe_once  # type: ignore[method-assign]
    fake.run()
    assert fake.played == ["cp1", "cp3", "cp2"]


def test_a_node_whose_change_is_lost_stops_the_run() -> None:
    fake = FakeCluster()

    def undo(turn: Turn) -> None:
        if turn.node == "cp3":
            fake.marks["cp1"] = 0

    fake.on_play = undo
    with pytest.raises(CpkitError, match="cp1: the host did not become healthy"):
        fake.run()
    assert fake.played == ["cp1", "cp3"]


def test_a_node_that_is_briefly_unreachable_is_asked_again() -> None:
    fake = FakeCluster(marked=("cp1", "cp3"))
    fake.timeout = 5.0
    fake.unreachable = {"cp2"}
    readings: list[Snapshot] = []
    probe = fake.probe

    def probe_once() -> Snapshot:
        readings.append(probe())
        if len(readings) == 3:
            fake.unreachable = set()
        return readings[-1]

    fake.probe = probe_once  # type: ignore[method-assign]
    fake.run()
    assert fake.played == ["cp2"]
