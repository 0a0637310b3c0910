"""Which containerd may stay, and which is replaced."""

import pytest

from cpkit.change.refusals import refuse_runtimes
from cpkit.health.checks import judge
from cpkit.snapshot.model import Snapshot
from cpkit.versions import Version
from tests.unit.health_snapshots import Raw, host, snapshot_with

KUBERNETES = Version(1, 36, 3)


def cluster(runtime: str, *, own: bool, docker: bool = False) -> Snapshot:
    """A cluster in which cp2 has this runtime from its system."""

    def edit(raw: Raw) -> None:
        raw["plan"]["containerd_provider"] = "cpkit" if own else "system"
        host(raw, "cp2")["runtime"] = {"own": False, "docker": docker}
        for node in ("cp1", "cp2", "cp3"):
            host(raw, node)["kube_nodes"]["cp2"]["runtime"] = runtime

    return snapshot_with(edit)


@pytest.mark.parametrize(
    ("runtime", "own", "hint"),
    [
        ("containerd://1.6.20~ds1", True, "Run cpkit reconfigure"),
        ("containerd://2.2.1", True, "Run cpkit reconfigure"),
        ("containerd://1.7.27", False, "Install containerd 2.2.0"),
        ("containerd://2.2.1", False, ""),
        ("cri-o://1.36.0", False, ""),
    ],
)
def test_an_old_runtime_is_a_warning_with_the_way_out(runtime: str, own: bool, hint: str) -> None:
    (finding,) = judge(cluster(runtime, own=own), ["runtime.version"])
    assert (finding.level, finding.node) == (("warn", "cp2") if hint else ("ok", ""))
    assert finding.hint.startswith(hint)


@pytest.mark.parametrize(
    ("runtime", "own", "docker", "reason"),
    [
        ("containerd://1.5.9", False, False, "containerd 1.5.9 is too old: Kubernetes 1.36 needs 1.6.0"),
        ("containerd://1.5.9", True, False, ""),
        ("containerd://1.6.20", False, True, ""),
        ("containerd://1.6.20", True, True, "Docker"),
    ],
)
def test_a_change_is_refused_for_a_runtime_that_can_neither_stay_nor_go(
    runtime: str, own: bool, docker: bool, reason: str
) -> None:
    refusals = refuse_runtimes(cluster(runtime, own=own, docker=docker), KUBERNETES)
    assert [(refusal.node, reason in refusal.text) for refusal in refusals] == ([("cp2", True)] if reason else [])
