"""Restore a backup, resume an interrupted restore, and roll one back before etcd starts with the new data."""

import fcntl
import json
import os
import shlex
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
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.collect import RestoreFacts, read_restore_facts
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.many_objects import copy_object

pytestmark = pytest.mark.long(minutes=22)

OBJECTS = 20_000
NAMESPACE = "restored"  # the namespace that is backed up, deleted and restored
LATER = "written-since"  # prefix of namespaces that are created after the backup
LOCK = "/var/lib/cpkit/restore.lock"
PREPARE = "Create the new data beside the old"
STOP = "Stop the controllers and the API servers and keep all services from starting"
SWITCH = "Stop etcd and replace the old data by the new"
START = "Start etcd with the new data, which cannot be rolled back"
SERVE = "Start the API servers"
FINISH = "Start the controllers and remove the snapshot"


@dataclass(frozen=True)
class SavedCluster:
    """A cluster, its backup, and the objects in it at that time."""

    cluster: Cluster
    store: Path
    key: Path
    backup: str
    objects: dict[str, tuple[str, str]]  # kind/namespace/name -> UID, resourceVersion
    version: str  # a resourceVersion at that time

    def words(self, *more: str) -> list[str]:
        """Return the arguments of a restore, which may repeat a finished one."""
        return self.base_words("--again", *more)

    def base_words(self, *more: str) -> list[str]:
        given = ["--store", str(self.store), "--identity", str(self.key), "--confirm", self.cluster.lab.name]
        return ["restore", "etcd", self.backup, "-i", self.cluster.lab.name, *given, *more]

    def restore(self, *more: str) -> subprocess.CompletedProcess[str]:
        return run_cpkit(*self.words(*more), timeout=TIMEOUT)

    def node_facts(self) -> dict[str, RestoreFacts]:
        return read_restore_facts(load_inventory(self.cluster.lab.inventory), ())

    def stages(self) -> set[str]:
        return {facts.marker.stage if facts.marker else "" for facts in self.node_facts().values()}

    def abort(self) -> subprocess.CompletedProcess[str]:
        name = self.cluster.lab.name
        return run_cpkit("restore", "etcd", "-i", name, "--abort", "--confirm", name, timeout=TIMEOUT)

    @contextmanager
    def hold_at(self, node: str, stage: str, *, kill_task: bool) -> Iterator[None]:
        """Hold a node at a stage of the restore: its next task waits, and is killed at the end if `kill_task`."""
        wait = f'until grep -q \'"stage": "{stage}"\' /var/lib/cpkit/restore.json; do sleep 0.02; done'
        script = f"{wait}; exec flock {LOCK} sleep infinity"
        self.cluster.on_each(f"systemd-run --quiet --collect --unit=hold-restore sh -c {shlex.quote(script)}", [node])
        try:
            yield
        finally:
            kill = (
                f"find /proc/[0-9]*/fd -lname {LOCK} | cut -d/ -f3 | sort -rnu | xargs -r kill -9"
                if kill_task
                else "true"
            )
            self.cluster.on_each(f"{kill}; systemctl stop hold-restore; true", [node])

    def running_units(self) -> dict[str, set[str]]:
        """Return the running units of the control plane, by node."""
        units = "etcd kube-apiserver kube-controller-manager kube-scheduler"
        line = f"for unit in {units}; do systemctl is-active --quiet $unit && echo $unit; done; true"
        return {name: set(output.split()) for name, output in self.cluster.on_each(line).items()}

    def namespaces(self) -> set[str]:
        return set(self.cluster.kubectl("get", "namespaces", "-o", "name").split())

    def delete_namespace(self) -> None:
        """Create a namespace and delete the one that was backed up."""
        self.cluster.kubectl("create", "namespace", f"{LATER}-{time.time_ns()}")
        if f"namespace/{NAMESPACE}" in self.namespaces():
            self.cluster.kubectl("delete", "namespace", NAMESPACE, "--wait=false")

    def check_restored(self) -> None:
        """Check that the objects of the backup are back with their UIDs, and that later ones are gone."""
        assert objects(self.cluster) == self.objects
        assert not [name for name in self.namespaces() if LATER in name]
        assert self.cluster.wait_until_healthy().rc == 0


def objects(cluster: Cluster) -> dict[str, tuple[str, str]]:
    """Return UID and resourceVersion of every object in the namespace."""
    found = {}
    for kind in ("configmaps", "secrets", "serviceaccounts"):
        listed = json.loads(cluster.kubectl("get", "--raw", f"/api/v1/namespaces/{NAMESPACE}/{kind}"))
        for each in (one["metadata"] for one in listed["items"]):
            found[f"{kind}/{each['name']}"] = each["uid"], each["resourceVersion"]
    return found


def fill(cluster: Cluster) -> None:
    """Create a namespace with many ConfigMaps and a Secret."""
    first, *others = (f"c{number:05}" for number in range(OBJECTS))
    cluster.kubectl("create", "namespace", NAMESPACE)
    cluster.kubectl("create", "configmap", first, "-n", NAMESPACE, f"--from-literal=n={first}")
    copy_object(cluster, "configmaps", NAMESPACE, first, others)
    cluster.kubectl("create", "secret", "generic", "hidden", "-n", NAMESPACE, "--from-literal=word=never-to-be-seen-42")
    wait_until(lambda: len(objects(cluster)) >= OBJECTS + 3, 60)


@pytest.fixture(scope="module")
def saved(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> SavedCluster:
    folder = tmp_path_factory.mktemp("restore")
    cluster = bootstrap(make_lab(nodes=3, balancers=1), folder)
    cluster.wait_until_healthy()
    fill(cluster)
    key, store = folder / "key", folder / "store"
    recipient = run_cpkit("backup", "key", str(key)).stdout.strip()
    store.mkdir()
    done = run_cpkit("backup", "etcd", "-i", cluster.lab.name, "--store", str(store), "--recipient", recipient)
    assert done.returncode == 0, done.stderr
    listed = json.loads(cluster.kubectl("get", "--raw", f"/api/v1/namespaces/{NAMESPACE}/configmaps?limit=1"))
    backup = next(path.stem for path in store.glob("*.json"))
    version = listed["metadata"]["resourceVersion"]
    assert int(version) > 0
    return SavedCluster(cluster, store, key, backup, objects(cluster), version)


@pytest.fixture(autouse=True)
def finish_restore(saved: SavedCluster) -> None:
    """Finish or abort a restore that an earlier test has left incomplete."""
    if saved.stages() - {"", "done"}:
        assert saved.restore().returncode == 0 or saved.abort().returncode == 0


@dataclass
class Run:
    """A running `cpkit restore etcd`, in its own process group as in a terminal."""

    saved: SavedCluster
    process: subprocess.Popen[str]
    before: set[Path]

    def journal(self) -> list[dict[str, Any]]:
        new = runs(self.saved) - self.before
        path = next(iter(new)) / "run.jsonl" if new else None
        if path is None or not path.exists():
            return []
        return [json.loads(line) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]

    def wait_for_task(self, name: str, on: set[str]) -> None:
        """Wait until a task is done on these hosts."""

        def reached() -> bool:
            assert self.process.poll() is None, self.process.communicate()
            events = self.journal()
            return on <= {each["host"] for each in events if each["event"] == "host" and each["task"] == name}

        wait_until(reached, TIMEOUT, lambda: f"it never reached: {name}")

    def stop(self, by: signal.Signals) -> str:
        """Stop it as a terminal or the kernel would, wait for all its processes, and return its output."""
        assert self.process.poll() is None, self.process.communicate()
        if by == signal.SIGKILL:
            self.process.kill()
        else:
            os.killpg(self.process.pid, by)
        output = self.process.communicate(timeout=TIMEOUT)[0]
        assert self.process.returncode == (Exit.INTERRUPTED if by == signal.SIGINT else -by)
        with (self.saved.cluster.lab.cluster_state / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
        return output


def runs(saved: SavedCluster) -> set[Path]:
    return set(saved.cluster.lab.runs("restore"))


def start_restore(saved: SavedCluster) -> Run:
    before = runs(saved)
    command = [sys.executable, "-m", "cpkit", *saved.words()]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, process_group=0)
    return Run(saved, process, before)


def test_a_deleted_namespace_is_restored_and_watches_have_to_list_again(saved: SavedCluster) -> None:
    saved.delete_namespace()
    wait_until(lambda: len(objects(saved.cluster)) < OBJECTS, 60)
    starts = saved.cluster.unit_starts()
    dry_run = saved.restore("--dry-run")
    assert dry_run.returncode == 0, dry_run.stderr
    assert "nothing was changed" in dry_run.stdout
    assert (saved.cluster.unit_starts(), saved.stages()) == (starts, {""})
    done = saved.restore()
    assert done.returncode == 0, done.stderr
    saved.check_restored()
    assert saved.cluster.kubectl("get", "secret", "hidden", "-n", NAMESPACE, "-o", "jsonpath={.data.word}")
    path = f"/api/v1/namespaces/{NAMESPACE}/configmaps?watch=true&resourceVersion={saved.version}&timeoutSeconds=5"
    code, out, error = saved.cluster.try_kubectl("get", "--raw", path)
    output = [json.loads(line) for line in out.splitlines()]
    assert [(each["type"], each["object"].get("code")) for each in output] == [("ERROR", 410)], (code, out, error)
    aside = saved.cluster.on_each("ls -d /var/lib/etcd.before-*/member && ls -A /var/lib/cpkit")
    assert all("member" in output and "restore.lock" in output for output in aside.values())
    traces = "ls /var/lib/cpkit/restore 2>/dev/null; find /etc/systemd/system -name cpkit-restore.conf; true"
    assert set(saved.cluster.on_each(traces).values()) == {""}


def test_a_finished_restore_is_not_repeated(saved: SavedCluster) -> None:
    """A script may run the same command again, which must not delete what was written since."""
    name = f"{LATER}-{time.time_ns()}"
    saved.cluster.kubectl("create", "namespace", name)
    for words in (saved.base_words(), [word.replace(saved.backup, "latest") for word in saved.base_words()]):
        again = run_cpkit(*words, timeout=TIMEOUT)
        assert f"namespace/{name}" in saved.namespaces()
        assert (again.returncode, "has finished" in again.stderr) == (Exit.REFUSED, True)
    aborted = saved.abort()
    assert (aborted.returncode, "no restore is in progress" in aborted.stderr) == (Exit.USAGE, True)
    saved.cluster.kubectl("delete", "namespace", name, "--wait=false")


def test_the_key_and_the_secrets_are_nowhere_on_the_operators_disk(saved: SavedCluster) -> None:
    secret = next(line for line in saved.key.read_text().splitlines() if line.startswith("AGE-SECRET-KEY"))
    for path in saved.cluster.lab.cluster_state.rglob("*"):
        if path.is_file():
            data = path.read_bytes()
            assert secret.encode() not in data
            assert b"never-to-be-seen-42" not in data


def test_a_refused_restore_changes_nothing(saved: SavedCluster) -> None:
    starts, stages = saved.cluster.unit_starts(), saved.stages()
    name = saved.cluster.lab.name
    base = ["restore", "etcd", saved.backup, "-i", name, "--store", str(saved.store), "--again"]
    unconfirmed = run_cpkit(*base, "--identity", str(saved.key))
    assert (unconfirmed.returncode, f"--confirm {name}" in unconfirmed.stderr) == (Exit.USAGE, True)
    wrong = run_cpkit(*base, "--identity", str(saved.key), "--confirm", "prod")
    assert (wrong.returncode, "--confirm is 'prod'" in wrong.stderr) == (Exit.USAGE, True)
    other = saved.key.with_name("other")
    if not other.exists():
        run_cpkit("backup", "key", str(other))
    wrong_key = run_cpkit(*base, "--identity", str(other), "--confirm", name)
    assert (wrong_key.returncode, "does not decrypt" in wrong_key.stderr) == (Exit.REFUSED, True)
    saved.cluster.lab.node_command("pause", "cp3")
    try:
        unreachable = saved.restore()
        assert (unreachable.returncode, "cp3" in unreachable.stderr) == (Exit.UNKNOWN, True)
    finally:
        saved.cluster.lab.node_command("unpause", "cp3")
    wait_until(lambda: not saved.node_facts()["cp3"].error, 60)
    changed = "echo '# changed' >> /etc/kubernetes/encryption.yaml"
    saved.cluster.on_each(f"cp -a /etc/kubernetes/encryption.yaml /root/kept && {changed}", ["cp2"])
    try:
        different = saved.restore()
        assert (different.returncode, "cp2: /etc/kubernetes/encryption.yaml" in different.stderr) == (
            Exit.REFUSED,
            True,
        )
    finally:
        saved.cluster.on_each("mv /root/kept /etc/kubernetes/encryption.yaml", ["cp2"])
    assert saved.stages() == stages
    assert {name: output for name, output in saved.cluster.unit_starts().items() if name != "cp3"} == {
        name: output for name, output in starts.items() if name != "cp3"
    }
    saved.cluster.wait_until_healthy()


SLOW_NODE = "cp2"


@dataclass(frozen=True)
class Interruption:
    """A point at which a restore is interrupted: two nodes have done a task, the slow one is a stage behind."""

    task: str
    stage: str

    def interrupt(self, saved: SavedCluster, *, by: signal.Signals = signal.SIGKILL, kill_task: bool = True) -> str:
        """Start or resume a restore, interrupt it here, and return its output.

        Without `kill_task` the slow node continues its task, as it does when a connection is lost.
        """
        with saved.hold_at(SLOW_NODE, self.stage, kill_task=kill_task):
            run = start_restore(saved)
            run.wait_for_task(self.task, on=set(saved.cluster.control_plane) - {SLOW_NODE})
            return run.stop(by)


HALF_PREPARED = Interruption(PREPARE, "begun")
HALF_STOPPED = Interruption(STOP, "prepared")
HALF_SWITCHED = Interruption(SWITCH, "quiet")
HALF_STARTED = Interruption(START, "switched")
HALF_SERVING = Interruption(SERVE, "started")
HALF_DONE = Interruption(FINISH, "serving")


@pytest.mark.parametrize("interruption", [HALF_PREPARED, HALF_SWITCHED], ids=lambda interruption: interruption.stage)
def test_a_rollback_returns_to_the_old_data(saved: SavedCluster, interruption: Interruption) -> None:
    name = f"{LATER}-{time.time_ns()}"
    saved.cluster.kubectl("create", "namespace", name)
    interruption.interrupt(saved, kill_task=False)
    aborted = saved.abort()
    assert aborted.returncode == 0, aborted.stderr
    assert f"namespace/{name}" in saved.namespaces()
    assert saved.cluster.wait_until_healthy().rc == 0
    left = saved.cluster.on_each("ls -d /var/lib/etcd.restore-* /var/lib/cpkit/restore.json 2>/dev/null; true")
    assert set(left.values()) == {""}
    saved.cluster.kubectl("delete", "namespace", name, "--wait=false")


def test_the_same_command_resumes_a_restore_interrupted_at_any_stage(saved: SavedCluster) -> None:
    saved.delete_namespace()
    output = HALF_PREPARED.interrupt(saved, by=signal.SIGINT)
    assert "Run the same command again" in output
    assert "--abort" in output
    HALF_STOPPED.interrupt(saved)
    HALF_SWITCHED.interrupt(saved)
    bootstrapped = run_cpkit("bootstrap", "-i", saved.cluster.lab.name, "--yes", timeout=TIMEOUT)
    assert bootstrapped.returncode != 0
    assert "restore" in bootstrapped.stderr
    HALF_STARTED.interrupt(saved)
    aborted = saved.abort()
    assert aborted.returncode == Exit.REFUSED
    assert "cannot be rolled back" in aborted.stderr
    assert "/var/lib/etcd.before-" in aborted.stderr
    HALF_SERVING.interrupt(saved)
    HALF_DONE.interrupt(saved)
    done = saved.restore()
    assert done.returncode == 0, done.stderr
    saved.check_restored()
    assert saved.stages() == {"done"}


def test_a_node_that_loses_power_during_a_restore_does_not_start_with_old_data(saved: SavedCluster) -> None:
    HALF_SWITCHED.interrupt(saved)
    saved.cluster.lab.node_command("stop", SLOW_NODE)
    unreachable = saved.restore()
    assert unreachable.returncode == Exit.UNKNOWN, unreachable.stderr
    assert SLOW_NODE in unreachable.stderr
    saved.cluster.lab.node_command("start", SLOW_NODE)
    wait_until(lambda: not saved.node_facts()[SLOW_NODE].error, 60)
    booted = "systemctl is-system-running --wait; systemctl show --property AssertResult --value etcd"
    state, asserted = saved.cluster.on_each(booted, [SLOW_NODE])[SLOW_NODE].split()
    assert (state in {"running", "degraded"}, asserted) == (True, "no")
    assert saved.running_units()[SLOW_NODE] == set()
    assert saved.stages() <= {"quiet", "switched"}
    assert saved.restore().returncode == 0
    saved.check_restored()
