"""Upgrade a cluster under load, resume interrupted runs, roll back and finalize, without losing a write."""

import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from cpkit.binaries import cache
from cpkit.binaries.fetch import ensure, fetch
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.collect import collect
from cpkit.versions import Version, version_table
from tests.e2e.cluster import HEALTHY, Cluster, Writer, bootstrap, traffic, uids, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit, set_variables

pytestmark = pytest.mark.long(minutes=55)

NEWEST = list(version_table().minors.values())[-1]
FROM = version_table().meant()
OLD_ETCD = str(version_table().etcd(FROM))
# Another pair of versions may be tried, as "1.36.4 3.6.17".
TO, ETCD = os.environ.get("CPKIT_UPGRADE", f"{NEWEST.kubernetes} {NEWEST.etcd}").split()
BROKEN = "1.36.99"
STUB = "#!/bin/sh\necho broken on purpose >&2\n{then}\n"
KUBERNETES = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
KUBELETS = ("kubelet", "kube-proxy")


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    ensure(Version.parse(TO), Version.parse(ETCD))
    return bootstrap(make_lab(nodes=3, balancers=2, spare=1), tmp_path_factory.mktemp("kubeconfig"))


@pytest.fixture(params=["exit 1", "exec sleep 1000"], ids=["ends", "hangs"])
def broken(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """A version in the cache whose binaries exit at once or hang."""
    with broken_version(tmp_path, request.param) as version:
        yield version


@contextmanager
def broken_version(tmp_path: Path, then: str = "exit 1") -> Iterator[str]:
    """Put a version into the cache whose binaries do not work, although their checksums are valid."""
    stub = STUB.format(then=then).encode()
    target = cache.Target(cache.KUBERNETES, Version.parse(BROKEN), cache.host_arch())
    folder = tmp_path / target.release_dir
    folder.mkdir(parents=True)
    for name in target.product.binaries:
        (folder / name).write_bytes(stub)
        (folder / f"{name}.sha256").write_text(hashlib.sha256(stub).hexdigest())
    fetch(target, source=str(tmp_path))
    try:
        yield BROKEN
    finally:
        cache.Cache.default().drop(target)


def versions(cluster: Cluster) -> dict[str, dict[str, tuple[str, str]]]:
    """Return the running and the selected version of each component, by node."""
    found: dict[str, dict[str, tuple[str, str]]] = {}

    def complete() -> bool:
        for name, facts in collect(load_inventory(cluster.lab.inventory)).control_plane.items():
            if facts.host and facts.host.components:
                found[name] = {part: (each.running, each.selected) for part, each in facts.host.components.items()}
        return found.keys() == {"cp1", "cp2", "cp3"}

    wait_until(complete, 30, lambda: f"only {', '.join(found)} reported their versions")
    return found


def all_at(kubernetes: str, etcd: str, kubelets: str = "") -> dict[str, dict[str, tuple[str, str]]]:
    """Return the versions if every node has these; the kubelets' are older until an upgrade is finalized."""
    kubelet_version = kubelets or kubernetes
    row = dict.fromkeys(KUBERNETES, (kubernetes, kubernetes))
    row |= dict.fromkeys(KUBELETS, (kubelet_version, kubelet_version))
    row["etcd"] = (etcd, etcd)
    return dict.fromkeys(("cp1", "cp2", "cp3"), row)


def report(cluster: Cluster, operation: str = "upgrade") -> dict[str, Any]:
    """Return the report of the newest run of an operation."""
    found: dict[str, Any] = json.loads((cluster.lab.runs(operation)[-1] / "report.json").read_text())
    return found


def test_the_plan_lists_every_step_and_changes_nothing(cluster: Cluster) -> None:
    before = cluster.unit_starts()
    done = run_cpkit("upgrade", "plan", "-i", cluster.lab.name, "--to", TO, "--etcd-version", ETCD, "-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    plan = json.loads(done.stdout)
    leader = str(cluster.health().report["etcd"]["leader"])
    assert [each["components"] for each in plan["rounds"]] == [["etcd"], [KUBERNETES[0]], list(KUBERNETES[1:])]
    assert all(each["nodes"][-1] == leader and len(each["nodes"]) == 3 for each in plan["rounds"])
    assert {each["running"] for each in plan["changes"] if each["component"] == "etcd"} == {OLD_ETCD}
    assert cluster.unit_starts() == before


def test_a_downgrade_and_a_missing_backup_are_refused_in_advance(cluster: Cluster) -> None:
    before = cluster.unit_starts()
    for words, reason in (
        (("--to", "1.35.4", "--no-backup"), "downgrade"),
        (("--to", TO, "--etcd-version", ETCD), "no backup is configured"),
    ):
        done = run_cpkit("upgrade", "rolling", "-i", cluster.lab.name, "--yes", *words)
        assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
        assert reason in done.stderr
    assert cluster.unit_starts() == before


def test_a_kubelet_too_old_for_the_target_is_refused(cluster: Cluster) -> None:
    names = ("machineID", "systemUUID", "bootID", "kernelVersion", "osImage", "containerRuntimeVersion")
    info = dict.fromkeys((*names, "kubeProxyVersion", "operatingSystem", "architecture"), "") | {
        "kubeletVersion": "v1.30.0"
    }
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "old"}, "status": {"nodeInfo": info}}
    cluster.kubectl("create", "-f", "-", stdin=json.dumps(node))
    try:
        done = run_cpkit("upgrade", "plan", "-i", cluster.lab.name, "--to", TO, "--etcd-version", ETCD, "-o", "json")
    finally:
        cluster.kubectl("delete", "node", "old")
    assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
    refusals = json.loads(done.stdout)["refusals"]
    assert [(each["rule"], "on Node old is" in each["text"]) for each in refusals] == [("kubelets", True)]


def test_bootstrap_does_not_upgrade(cluster: Cluster) -> None:
    variables = cluster.lab.inventory / "group_vars" / "all.yml"
    before, starts, versions_before = variables.read_text(), cluster.unit_starts(), versions(cluster)
    set_variables(cluster.lab, cluster_kubernetes_version=TO, cluster_etcd_version=ETCD)
    try:
        done = run_cpkit("bootstrap", "-i", cluster.lab.name, "--yes")
    finally:
        variables.write_text(before)
    assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
    assert "cpkit upgrade rolling" in done.stderr
    assert cluster.unit_starts() == starts
    assert versions(cluster) == versions_before, "no unit would start with another version"


def test_a_version_that_does_not_come_up_is_rolled_back_and_the_run_stops(cluster: Cluster, broken: str) -> None:
    before = versions(cluster)
    writer = Writer(cluster)
    with traffic(writer, clients=1) as clients:
        command = ("upgrade", "rolling", "-i", cluster.lab.name, "--to", broken, "--yes", "--no-backup")
        done = run_cpkit(*command, timeout=TIMEOUT)
    assert done.returncode == Exit.FAILED, done.stdout + done.stderr
    assert "failed, and the node was rolled back" in done.stderr
    assert "broken on purpose" in done.stderr
    assert clients.failed == 0, clients
    turns = [step for step in report(cluster)["steps"] if step["step"].startswith("Upgrade")]
    assert [step["outcome"] for step in turns] == ["failed"], "no second node was touched"
    assert report(cluster)["availability"]["failed"] == 0
    assert versions(cluster) == before
    assert cluster.wait_until_healthy().rc == HEALTHY
    assert load_inventory(cluster.lab.inventory).spec.kubernetes == FROM
    assert not writer.missing()


def kill_during_node(cluster: Cluster, words: tuple[str, ...], condition: str) -> str:
    """Kill a run when a command prints something on a node, wait until its API server is down, and return it."""
    found: list[str] = []

    def changed() -> bool:
        found[:] = [name for name, output in cluster.on_each(f"{condition} || true").items() if output]
        return bool(found)

    process = subprocess.Popen(
        [sys.executable, "-m", "cpkit", *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        wait_until(changed, TIMEOUT)
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait()
    down = "systemctl is-active --quiet kube-apiserver || echo down"
    wait_until(lambda: cluster.on_each(down, found)[found[0]] == "down", 60)
    return found[0]


def leftovers(cluster: Cluster) -> set[str]:
    """Return the copies of old files that are left on the nodes."""
    return set(cluster.on_each("ls -d /var/lib/cpkit/before-* 2>/dev/null || true").values()) - {""}


def test_after_a_kill_the_same_command_rolls_back_a_node_that_does_not_come_up(
    cluster: Cluster, tmp_path: Path
) -> None:
    before = versions(cluster)
    with broken_version(tmp_path) as bad:
        words = ("upgrade", "rolling", "-i", cluster.lab.name, "--to", bad, "--yes", "--no-backup")
        node = kill_during_node(cluster, words, f"readlink /opt/cpkit/kube-apiserver/current | grep -x {bad}")
        done = run_cpkit(*words, timeout=TIMEOUT)
    assert done.returncode == Exit.FAILED, done.stdout + done.stderr
    assert f"{node}: " in done.stderr
    assert f"kube-apiserver {bad} failed, and the node was rolled back" in done.stderr
    assert versions(cluster) == before
    assert leftovers(cluster) == set()
    assert cluster.wait_until_healthy().rc == HEALTHY


def test_plan_and_reconfigure_start_a_stopped_api_server(cluster: Cluster) -> None:
    cluster.on_each("systemctl stop kube-apiserver", ["cp1"])
    done = run_cpkit("plan", "-i", cluster.lab.name, "-o", "json")
    assert done.returncode == Exit.DIFFERENT, done.stdout + done.stderr
    changes = [(each["node"], each["component"], each["action"]) for each in json.loads(done.stdout)["changes"]]
    assert changes == [("cp1", "kube-apiserver", "start")]
    done = run_cpkit("reconfigure", "-i", cluster.lab.name, "--yes", timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert cluster.wait_until_healthy().rc == HEALTHY


def test_a_killed_reconfiguration_resumes_with_a_bad_flag_and_after_its_correction(cluster: Cluster) -> None:
    words = ("reconfigure", "-i", cluster.lab.name, "--yes")
    variables = cluster.lab.inventory / "group_vars" / "all.yml"
    before = variables.read_text()
    condition = "grep -e --max-requests-inflight=-5 /etc/systemd/system/kube-apiserver.service"
    variables.write_text(f'{before}kube_apiserver_extra_args: {{max-requests-inflight: "-5"}}\n')
    try:
        kill_during_node(cluster, words, condition)
        done = run_cpkit(*words, timeout=TIMEOUT)
        assert done.returncode == Exit.FAILED, done.stdout + done.stderr
        assert "failed, and the node was rolled back" in done.stderr
        assert set(cluster.on_each(f"{condition} || true").values()) == {""}
        assert cluster.wait_until_healthy().rc == HEALTHY
        kill_during_node(cluster, words, condition)
    finally:
        variables.write_text(before)
    done = run_cpkit(*words, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert leftovers(cluster) == set()
    assert cluster.wait_until_healthy().rc == HEALTHY


def upgrade(verb: str, cluster: Cluster, *words: str) -> "subprocess.CompletedProcess[str]":
    return run_cpkit("upgrade", verb, "-i", cluster.lab.name, *words, "--yes", "--no-backup", timeout=TIMEOUT)


def emulation(cluster: Cluster) -> dict[str, str]:
    """Return the minor that each node's API server emulates, or its own if it emulates none."""
    ask = "kubectl --kubeconfig /etc/kubernetes/admin.conf --server https://127.0.0.1:6443 get --raw /version"
    answers = {
        name: json.loads(version) for name, version in cluster.on_each(f"/opt/cpkit/kubectl/current/{ask}").items()
    }
    return {
        name: f"{version.get('emulationMajor', version['major'])}.{version.get('emulationMinor', version['minor'])}"
        for name, version in answers.items()
    }


def on_all_nodes(value: str) -> dict[str, str]:
    return dict.fromkeys(("cp1", "cp2", "cp3"), value)


def test_a_killed_upgrade_is_finished_under_load_without_losing_a_write(cluster: Cluster, tmp_path: Path) -> None:
    uids_before, writer = uids(cluster), Writer(cluster)
    rolling = ("upgrade", "rolling", "-i", cluster.lab.name)
    with broken_version(tmp_path) as bad:  # the next run may have another target
        selected = f"readlink /opt/cpkit/kube-apiserver/current | grep -x {bad}"
        kill_during_node(cluster, (*rolling, "--to", bad, "--yes", "--no-backup"), selected)
    words = (*rolling, "--to", TO, "--etcd-version", ETCD, "--rollback-safe")
    command = (*words, "--yes", "--no-backup")
    with traffic(writer, clients=1) as clients:
        process = subprocess.Popen(
            [sys.executable, "-m", "cpkit", *command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            second = [name for name in ("cp1", "cp2", "cp3") if name != cluster.health().report["etcd"]["leader"]][1]
            switched = f"readlink /opt/cpkit/etcd/current | grep -qx {ETCD} && echo yes || true"
            wait_until(lambda: cluster.on_each(switched, [second])[second] == "yes", TIMEOUT)
        finally:
            process.send_signal(signal.SIGKILL)
            process.wait()
        assert versions(cluster) != all_at(TO, ETCD, kubelets=str(FROM))
        began = time.monotonic()
        done = run_cpkit(*command, timeout=TIMEOUT)
        seconds = time.monotonic() - began
    assert done.returncode == 0, done.stdout + done.stderr
    assert "resumes an upgrade that was interrupted" in done.stderr
    assert versions(cluster) == all_at(TO, ETCD, kubelets=str(FROM))
    result = report(cluster)
    print(f"{seconds:.0f} s, {result['availability']}, terms {result['raft_terms_passed']}, writer {clients}")  # noqa: T201
    assert result["availability"]["failed"] == 0, result["availability"]
    assert clients.failed == 0, clients
    assert clients.answered == len(writer.acknowledged) > 0
    assert not writer.missing()
    assert uids_before <= uids(cluster)
    assert result["raft_terms_passed"] <= 1
    health = cluster.wait_until_healthy()
    assert ("api.version", "cp1") not in health.problems("warn"), "the inventory has the running version"
    assert ("api.emulation", "") in health.problems("warn"), "health reports that the upgrade is not finalized"
    assert emulation(cluster) == on_all_nodes(FROM.series)


def test_no_worker_joins_until_the_upgrade_is_finalized(cluster: Cluster) -> None:
    hosts = cluster.lab.inventory / "hosts.yml"
    before, worker = hosts.read_text(), f"wk1={cluster.lab.address('sp1')}"
    done = run_cpkit("node", "add", "-i", cluster.lab.name, "--worker", worker, "--yes")
    assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
    assert f"wk1: its kubelet would be newer than Kubernetes {FROM.series}" in done.stderr
    assert hosts.read_text() == before


def test_a_rollback_keeps_everything_written_since_the_upgrade(cluster: Cluster) -> None:
    uids_before, writer = uids(cluster), Writer(cluster)
    with traffic(writer, clients=1) as clients:
        done = upgrade("rollback", cluster)
    assert done.returncode == 0, done.stdout + done.stderr
    assert versions(cluster) == all_at(str(FROM), OLD_ETCD), "etcd by its own downgrade"
    assert report(cluster, "rollback")["availability"]["failed"] == 0
    turns = [step["step"].rpartition(" on ")[0] for step in report(cluster, "rollback")["steps"]]
    order = list(dict.fromkeys(turn for turn in turns if turn.startswith("Roll back")))
    assert order == ["Roll back the controllers", "Roll back kube-apiserver", "Roll back etcd"]
    assert clients.failed == 0, clients
    assert clients.answered == len(writer.acknowledged) > 0
    assert not writer.missing()
    assert uids_before <= uids(cluster)
    health = cluster.wait_until_healthy()
    assert not {check for check, _ in health.problems("warn")} & {"api.version", "api.emulation", "etcd.version"}
    storage = {status["storage_version"] for status in collect_statuses(cluster)}
    assert {each.rpartition(".")[0] for each in storage} == {Version.parse(OLD_ETCD).series}


def collect_statuses(cluster: Cluster) -> list[dict[str, str]]:
    """Return the storage version of each member, when no downgrade is in progress."""
    statuses = collect(load_inventory(cluster.lab.inventory)).etcd.statuses.values()
    assert not any(status.downgrade for status in statuses), "the downgrade has ended"
    return [{"storage_version": status.storage_version} for status in statuses]


def test_a_full_disk_stops_the_run_and_the_same_command_resumes_it(cluster: Cluster) -> None:
    target = ("--to", TO, "--rollback-safe")
    plan = run_cpkit("upgrade", "plan", "-i", cluster.lab.name, *target, "-o", "json")
    assert plan.returncode == 0, plan.stdout + plan.stderr
    first, second, third = json.loads(plan.stdout)["rounds"][0]["nodes"]
    before, writer = versions(cluster), Writer(cluster)
    cluster.on_each(
        "mkdir -p /var/lib/cpkit && mount -t tmpfs -o size=4k tmpfs /var/lib/cpkit "
        "&& head -c 4096 /dev/zero > /var/lib/cpkit/full",
        [second],
    )
    with traffic(writer, clients=1) as clients:
        try:
            done = upgrade("rolling", cluster, *target)
        finally:
            cluster.on_each("umount /var/lib/cpkit", [second])
        assert done.returncode == Exit.FAILED, done.stdout + done.stderr
        assert f"{second}: " in done.stderr
        assert "No space left on device" in done.stderr
        now = versions(cluster)
        assert (now[first]["kube-apiserver"], now[second], now[third]) == ((TO, TO), before[second], before[third])
        done = upgrade("rolling", cluster, *target)
    assert done.returncode == 0, done.stdout + done.stderr
    assert clients.failed == 0, clients
    assert not writer.missing()
    assert versions(cluster) == all_at(TO, OLD_ETCD, kubelets=str(FROM))
    assert emulation(cluster) == on_all_nodes(FROM.series)


def test_a_node_that_loses_power_in_its_turn_stops_the_run(cluster: Cluster) -> None:
    writer = Writer(cluster)
    words = ("upgrade", "finalize", "-i", cluster.lab.name, "--yes", "--no-backup")
    with traffic(writer, clients=1):
        process = subprocess.Popen(
            [sys.executable, "-m", "cpkit", *words], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
        try:
            lost = wait_for_finalized_node(cluster)
            cluster.lab.power_off(lost)
            errors = process.communicate(timeout=TIMEOUT)[1]
        finally:
            process.kill()
            process.wait()
        assert process.returncode in (Exit.FAILED, Exit.UNKNOWN), errors
        assert f"{lost}: " in errors
        others = [name for name in ("cp1", "cp2", "cp3") if name != lost]
        assert {finalized(cluster, name) for name in others} == {False}, "no other node was touched"
        assert cluster.kubectl("get", "--raw", "/readyz") == "ok", "the API is served by the others"
        cluster.lab.node_command("start", lost)
        cluster.wait_until_healthy()
    assert not writer.missing()


def finalized(cluster: Cluster, node: str) -> bool:
    """Return whether a node's API server will start without emulation."""
    command = "grep -q emulated-version /etc/systemd/system/kube-apiserver.service && echo emulates || echo final"
    return cluster.on_each(command, [node])[node] == "final"


def wait_for_finalized_node(cluster: Cluster) -> str:
    """Wait for the first node whose API server will start without emulation."""
    found: list[str] = []

    def finalized_node() -> bool:
        found.extend(name for name in ("cp1", "cp2", "cp3") if finalized(cluster, name))
        return bool(found)

    wait_until(finalized_node, TIMEOUT)
    return found[0]


def test_finalize_ends_the_emulation_and_the_possibility_to_roll_back(cluster: Cluster) -> None:
    writer = Writer(cluster)
    with traffic(writer, clients=1) as clients:
        done = upgrade("finalize", cluster)
    assert done.returncode == 0, done.stdout + done.stderr
    assert report(cluster, "finalize")["availability"]["failed"] == 0
    assert (clients.failed, writer.missing()) == (0, set()), clients
    assert versions(cluster) == all_at(TO, OLD_ETCD), "kubelets have followed"
    assert emulation(cluster) == on_all_nodes(Version.parse(TO).series)
    assert ("api.emulation", "") not in cluster.wait_until_healthy().problems("warn")
    starts = cluster.unit_starts()
    done = upgrade("rollback", cluster, "--to", str(FROM))
    assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
    assert f"does not emulate {FROM.series}" in done.stderr
    assert cluster.unit_starts() == starts


def test_a_second_run_changes_nothing(cluster: Cluster) -> None:
    before = cluster.unit_starts()
    done = upgrade("rolling", cluster, "--to", TO)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"runs Kubernetes {TO}, etcd {OLD_ETCD}" in done.stdout
    done = run_cpkit("bootstrap", "-i", cluster.lab.name, "--yes")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "is healthy: 0 changes" in done.stdout
    assert cluster.unit_starts() == before


def test_an_upgrade_continues_after_a_lost_machine_is_removed(cluster: Cluster) -> None:
    writer = Writer(cluster)
    words = ("upgrade", "rolling", "-i", cluster.lab.name, "--to", TO, "--etcd-version", ETCD, "--yes", "--no-backup")
    leader = str(cluster.health().report["etcd"]["leader"])
    first, lost = (name for name in ("cp1", "cp2", "cp3") if name != leader)
    process = subprocess.Popen(
        [sys.executable, "-m", "cpkit", *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        switched = f"readlink /opt/cpkit/etcd/current | grep -x {ETCD} || true"
        wait_until(lambda: bool(cluster.on_each(switched, [first])[first]), TIMEOUT)
        cluster.lab.power_off(lost)
        assert process.wait(TIMEOUT) != 0
    finally:
        process.kill()
        process.wait()
    done = run_cpkit(*words, timeout=TIMEOUT)
    assert done.returncode in {Exit.REFUSED, Exit.UNKNOWN}, done.stdout + done.stderr
    assert f"cpkit node remove {lost}" in done.stderr
    with traffic(writer, clients=1):
        done = run_cpkit("node", "remove", "-i", cluster.lab.name, lost, "--yes", timeout=TIMEOUT)
        assert done.returncode == 0, done.stdout + done.stderr
        cluster.lab.power_off("lb2")
        done = run_cpkit(*words, timeout=TIMEOUT)
        cluster.lab.node_command("start", "lb2")
        assert done.returncode == 0, done.stdout + done.stderr
        cluster.wait_until_healthy()
        new = f"cp4={cluster.lab.address('sp1')}"
        done = run_cpkit("node", "add", "-i", cluster.lab.name, new, "--yes", timeout=TIMEOUT)
        assert done.returncode == 0, done.stdout + done.stderr
    selected = cluster.on_each("readlink /opt/cpkit/etcd/current")
    assert selected == dict.fromkeys((first, leader, "cp4"), ETCD)
    assert not writer.missing()
    cluster.wait_for_health(lambda health: health.summary.startswith("3 voters, 3 healthy"), within=60)
