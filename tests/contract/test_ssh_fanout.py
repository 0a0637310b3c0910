import threading
import time

from cpkit.errors import CpkitError, Unreachable
from cpkit.inventory.cluster import Node, SshTarget
from cpkit.ssh import fan_out

NODES = [Node(name, name, "control_plane", SshTarget(name)) for name in ("cp1", "cp2", "cp3")]


def test_all_nodes_are_asked_at_once() -> None:
    meeting = threading.Barrier(3)

    def work(node: Node) -> str:
        meeting.wait(30)
        return node.name.upper()

    assert fan_out(NODES, work, deadline=60) == {"cp1": "CP1", "cp2": "CP2", "cp3": "CP3"}


def test_a_failure_hides_no_other_result() -> None:
    def work(node: Node) -> int:
        if node.name == "cp2":
            raise Unreachable("no answer", hint="look")
        if node.name == "cp3":
            raise KeyError("bug")
        return 1

    outcomes = fan_out(NODES, work, deadline=2)
    assert outcomes["cp1"] == 1
    assert isinstance(outcomes["cp2"], Unreachable)
    assert str(outcomes["cp2"]) == "cp2: no answer"
    assert isinstance(outcomes["cp3"], CpkitError)
    assert str(outcomes["cp3"]) == "cp3: unexpected KeyError: 'bug'"
    assert isinstance(outcomes["cp3"].__cause__, KeyError)


def test_a_node_that_hangs_times_out_and_the_order_is_kept() -> None:
    release = threading.Event()

    def work(node: Node) -> str:
        if node.name == "cp1":
            release.wait(60)
        return node.name

    start = time.monotonic()
    outcomes = fan_out(NODES, work, deadline=1)
    release.set()
    assert time.monotonic() - start < 30
    assert list(outcomes) == ["cp1", "cp2", "cp3"]
    assert str(outcomes["cp1"]) == "cp1: timed out after 1 s"
    assert outcomes["cp3"] == "cp3"


def test_without_nodes_there_are_no_results() -> None:
    assert fan_out([], str, deadline=1) == {}
