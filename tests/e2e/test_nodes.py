"""Add, remove and replace nodes under load, 1 → 3 → 5 → 3, and reset the cluster."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from cpkit.errors import Exit
from cpkit.history import read_events
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.collect import collect
from tests.e2e.cluster import HEALTHY, Cluster, Writer, bootstrap, traffic, uids, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit, set_variables
from tests.e2e.load import load

pytestmark = pytest.mark.long(minutes=24)


@dataclass(frozen=True)
class NodeCommands:
    """The `cpkit node` commands for a cluster, and their results."""

    cluster: Cluster

    @property
    def name(self) -> str:
        return self.cluster.lab.name

    def words(self, verb: str, *more: str) -> list[str]:
        return ["node", verb, "-i", self.name, *more, "--yes"]

    def run(self, verb: str, *more: str) -> subprocess.CompletedProcess[str]:
        return run_cpkit(*self.words(verb, *more), timeout=TIMEOUT)

    def spare(self, number: int) -> str:
        return self.cluster.lab.address(f"sp{number}")

    def hosts(self) -> str:
        return (self.cluster.lab.inventory / "hosts.yml").read_text()

    def members(self) -> dict[str, bool]:
        """Return for each peer address whether the member is a voter."""
        rows = collect(load_inventory(self.cluster.lab.inventory), deadline=15).etcd.members
        urls = [url for row in rows for url in row.peer_urls]
        assert len(set(urls)) == len(rows), f"a member was added twice: {rows}"
        assert sum(row.learner for row in rows) <= 1, rows
        return {row.peer_urls[0].split("//")[1].split(":")[0]: not row.learner for row in rows}

    def kill_at(self, verb: str, more: tuple[str, ...], event: str, step: str) -> None:
        """Run a command, and kill it as soon as its journal has this event of a step."""
        before = set(self.runs(verb))
        process = subprocess.Popen(
            [sys.executable, "-m", "cpkit", *self.words(verb, *more)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

        def reached() -> bool:
            assert process.poll() is None, f"the command ended before {step}"
            new = set(self.runs(verb)) - before
            return any(each["event"] == event and each.get("step") == step for run in new for each in read_events(run))

        try:
            wait_until(reached, TIMEOUT)
        finally:
            process.send_signal(signal.SIGKILL)
            process.wait()

    def runs(self, verb: str) -> list[Path]:
        return self.cluster.lab.runs(f"node-{verb}")

    def report(self, verb: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads((self.runs(verb)[-1] / "report.json").read_text())
        return found

    @contextmanager
    def without_failures(self) -> Iterator[None]:
        """Check that no request fails in the body, no acknowledged write is lost and no object is replaced."""
        before, writer = uids(self.cluster), Writer(self.cluster)
        with traffic(writer, clients=1) as writes, load(self.cluster.kubeconfig) as clients:
            yield
        assert not clients.failures, clients.failures
        assert writes.failed == 0, writes
        assert len(writer.acknowledged) == writes.answered > 0
        assert not writer.missing()
        assert before <= uids(self.cluster)

    def check_healthy(self, *names: str) -> None:
        """Check that exactly these nodes form a healthy cluster, and that a bootstrap changes nothing."""
        assert self.cluster.control_plane == names
        assert self.cluster.kubectl("get", "nodes", "-o", "name").split() == [f"node/{name}" for name in names]
        health = self.cluster.wait_until_healthy()
        assert health.rc == HEALTHY
        assert health.summary.startswith(f"{len(names)} voters, {len(names)} healthy"), health.summary
        assert not [found for found in health.problems("warn") if found[0] in {"api.flags", "etcd.members"}]
        before = self.cluster.unit_starts()
        done = run_cpkit("bootstrap", "-i", self.name, "--yes", timeout=TIMEOUT)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "is healthy: 0 changes" in done.stdout
        assert self.cluster.unit_starts() == before


@pytest.fixture(scope="module")
def nodes(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> NodeCommands:
    cluster = bootstrap(make_lab(nodes=1, balancers=2, spare=4), tmp_path_factory.mktemp("kubeconfig"))
    cluster.wait_until_healthy()
    return NodeCommands(cluster)


def test_one_node_becomes_three_although_the_run_is_killed_repeatedly(nodes: NodeCommands) -> None:
    before, more = nodes.hosts(), (f"cp2={nodes.spare(1)}", f"cp3={nodes.spare(2)}")
    with nodes.without_failures():
        nodes.kill_at("add", more, "done", "Add cp2 to etcd as a learner")
        assert nodes.members() == {nodes.cluster.lab.address("cp1"): True, nodes.spare(1): False}
        nodes.kill_at("add", more, "started", "Start etcd on cp3")
        assert nodes.members() == dict.fromkeys((nodes.cluster.lab.address("cp1"), nodes.spare(1)), True) | {
            nodes.spare(2): False
        }
        done = nodes.run("add", *more)
        assert done.returncode == 0, done.stdout + done.stderr
    assert nodes.report("add")["availability"]["failed"] == 0
    assert nodes.cluster.wait_until_healthy().summary.startswith("3 voters, 3 healthy: tolerates 1 failure")
    added = [line for line in nodes.hosts().splitlines() if line not in before.splitlines()]
    assert added == [f"        cp{n}: {{ansible_host: {nodes.spare(n - 1)}}}" for n in (2, 3)]


def test_changes_that_would_lose_quorum_or_need_an_upgrade_first_are_refused(nodes: NodeCommands) -> None:
    before, hosts = nodes.cluster.unit_starts(), nodes.hosts()
    variables = nodes.cluster.lab.inventory / "group_vars" / "all.yml"
    text = variables.read_text()
    for verb, more, reason in (
        ("remove", ("cp2", "cp3"), "2 of 3 voters"),
        ("remove", ("cp2", "cp3", "--allow-degraded"), "2 of 3 voters"),
        ("replace", ("cp2", "--address", nodes.spare(3)), "answers, and would come back beside the new one"),
    ):
        done = nodes.run(verb, *more)
        assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
        assert reason in done.stderr
    set_variables(nodes.cluster.lab, cluster_kubernetes_version="1.35.4")
    try:
        done = nodes.run("add", f"cp4={nodes.spare(3)}")
    finally:
        variables.write_text(text)
    assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
    assert "cpkit upgrade rolling" in done.stderr
    assert (nodes.cluster.unit_starts(), nodes.hosts()) == (before, hosts)
    assert len(nodes.members()) == 3


def test_three_nodes_become_five_without_a_failed_request(nodes: NodeCommands) -> None:
    with nodes.without_failures():
        done = nodes.run("add", f"cp4={nodes.spare(3)}", f"cp5={nodes.spare(4)}")
        assert done.returncode == 0, done.stdout + done.stderr
    assert "with cp5  5 voters, 5 healthy, quorum 3: tolerates 2 failures" in done.stderr
    assert list(nodes.members().values()) == [True] * 5
    nodes.check_healthy("cp1", "cp2", "cp3", "cp4", "cp5")


def test_five_nodes_become_three_and_the_files_of_removed_ones_are_moved_aside(nodes: NodeCommands) -> None:
    done = run_cpkit("etcd", "move-leader", "cp5", "-i", nodes.name)
    assert done.returncode == 0, done.stdout + done.stderr
    checksum = nodes.cluster.on_each("sha256sum /etc/kubernetes/pki/apiserver.crt | cut -d' ' -f1", ["cp4"])["cp4"]
    with nodes.without_failures():
        done = nodes.run("remove", "cp5", "cp4")
        assert done.returncode == 0, done.stdout + done.stderr
    assert nodes.cluster.wait_until_healthy().summary.startswith("3 voters, 3 healthy")
    units = ("etcd", "kube-apiserver", "kubelet", "kube-proxy", "flannel")
    for machine in ("sp3", "sp4"):
        states = nodes.cluster.lab.on(machine, f"systemctl is-active {' '.join(units)}; true").split()
        assert states == ["inactive"] * len(units)
        assert nodes.cluster.lab.on(machine, "ls -d /etc/kubernetes /etc/cpkit /var/lib/etcd 2>/dev/null; true") == ""
    aside = "/var/lib/cpkit/aside/*"
    assert checksum in nodes.cluster.lab.on("sp3", f"sha256sum {aside}/etc/kubernetes/pki/apiserver.crt")
    assert nodes.cluster.lab.on("sp3", f"ls {aside}/var/lib/etcd") == "member"


def test_a_powered_off_machine_is_replaced_and_serves_nothing_when_it_returns(nodes: NodeCommands) -> None:
    new = ("cp2", "--address", nodes.spare(3))
    nodes.cluster.lab.power_off("sp1")
    # Whoever was just connecting to it gets no answer, until the balancers know.
    nodes.cluster.wait_for_health(lambda health: ("lb.backends", "cp2") in health.problems("fail"))
    with nodes.without_failures():
        nodes.kill_at("replace", new, "done", "Remove the lost member cp2 from etcd")
        assert len(nodes.members()) == 2
        done = nodes.run("replace", *new)
        assert done.returncode == 0, done.stdout + done.stderr
    assert nodes.members() == dict.fromkeys((nodes.cluster.lab.address("cp1"), nodes.spare(2), nodes.spare(3)), True)
    nodes.check_healthy("cp1", "cp2", "cp3")
    done = run_cpkit("lab", "start", f"{nodes.name}/sp1")
    assert done.returncode == 0, done.stderr
    removed = "journalctl --boot --unit etcd --grep 'removed from the cluster' --lines 1 --quiet || true"
    wait_until(lambda: nodes.cluster.lab.on("sp1", removed) != "", 60)
    ready = "curl --silent --insecure --max-time 5 https://127.0.0.1:6443/readyz || true"
    assert nodes.cluster.lab.on("sp1", ready) != "ok"
    assert nodes.cluster.wait_until_healthy().rc == HEALTHY
    address = "jsonpath={.status.addresses[?(@.type=='InternalIP')].address}"
    assert nodes.cluster.kubectl("get", "node", "cp2", "-o", address) == nodes.spare(3)


def test_a_member_without_its_disk_is_replaced_on_the_same_machine(nodes: NodeCommands) -> None:
    wipe = "systemctl stop etcd; rm -rf /var/lib/etcd; systemctl start --no-block etcd"
    nodes.cluster.on_each(wipe, ["cp3"])
    nodes.cluster.wait_for_health(lambda health: ("etcd.members", "cp3") in health.problems("fail", "unknown"))
    done = run_cpkit("bootstrap", "-i", nodes.name, "--yes", timeout=TIMEOUT)
    assert done.returncode == Exit.REFUSED
    assert "cpkit node replace cp3" in done.stderr
    done = nodes.run("replace", "cp3")
    assert done.returncode == 0, done.stdout + done.stderr
    assert nodes.cluster.wait_until_healthy().summary.startswith("3 voters, 3 healthy")


def test_a_reset_needs_the_clusters_name_and_leaves_machines_that_pass_preflight(nodes: NodeCommands) -> None:
    done = run_cpkit("reset", "-i", nodes.name, "--confirm", "another", "--no-backup")
    assert done.returncode == Exit.USAGE
    done = run_cpkit("reset", "-i", nodes.name, "--confirm", nodes.name)
    assert done.returncode == Exit.REFUSED
    assert "this would leave no backup" in done.stderr
    health = nodes.cluster.health()
    assert health.rc == HEALTHY, health.problems("fail", "unknown")
    done = run_cpkit("reset", "-i", nodes.name, "--confirm", nodes.name, "--no-backup", timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    began = time.monotonic()
    done = run_cpkit("preflight", "-i", nodes.name, "-o", "json", timeout=TIMEOUT)
    assert done.returncode == 0, f"{done.stdout}{done.stderr} after {time.monotonic() - began:.0f} s"
