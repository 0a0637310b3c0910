"""Roll back an interrupted restore, then resume one through kills and a power cut. The tests run in order."""

import json
import shlex
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from cpkit.errors import Exit
from tests.e2e.background import in_background
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import configure_backups, cpkit, run_cpkit
from tests.e2e.many_objects import copy_object
from tests.e2e.rotation import this_round

pytestmark = pytest.mark.long(minutes=12)

OBJECTS = 20_000
NAMESPACE = "restored"  # backed up, deleted and restored
SECRET = "never-to-be-seen-42"
LOCK = "/var/lib/cpkit/restore.lock"
SLOW_NODE = "cp2"
STAGES = ["begun", "prepared", "quiet", "switched", "started", "serving", "done"]  # those that end a task


@dataclass(frozen=True)
class Saved:
    """A cluster, its backup, and the objects that it had then."""

    cluster: Cluster
    key: Path
    backup: str
    objects: dict[str, tuple[str, str]]
    resource_version: str

    @property
    def restore(self):
        return ("restore", "etcd", self.backup, "--identity", str(self.key), "--confirm", self.cluster.lab.name)

    @property
    def abort(self):
        return ("restore", "etcd", "--abort", "--confirm", self.cluster.lab.name)

    def stages(self):
        return {self.cluster.lab.restore_stage(node) for node in self.cluster.control_plane}

    def namespaces(self):
        return set(self.cluster.kubectl("get", "namespaces", "-o", "jsonpath={..metadata.name}").split())

    @contextmanager
    def held_before(self, stage, *, kill_task=True):
        """Start or resume a restore, and yield it when all nodes but the slow one have reached a stage.

        Afterwards the slow node's task is killed, or continues on its own as it does when the connection is lost.
        """
        lab, previous = self.cluster.lab, STAGES[STAGES.index(stage) - 1]
        wait = f'until grep -q \'"stage": "{previous}"\' /var/lib/cpkit/restore.json; do sleep 0.02; done'
        hold = shlex.quote(f"{wait}; exec flock {LOCK} sleep infinity")
        self.cluster.on_each(f"systemd-run --quiet --collect --unit=hold-restore sh -c {hold}", [SLOW_NODE])
        try:
            with in_background(lab, *self.restore) as run:
                run.wait_until(lambda: lab.restore_stage("cp1") == lab.restore_stage("cp3") == stage)
                yield run
        finally:
            kill = f"find /proc/[0-9]*/fd -lname {LOCK} | cut -d/ -f3 | sort -rnu | xargs -r kill -9; "
            self.cluster.on_each(f"{kill if kill_task else ''}systemctl stop hold-restore; true", [SLOW_NODE])


def objects(cluster):
    """Return the UID and resourceVersion of every object in the namespace."""
    versions = {}
    for kind in ("configmaps", "secrets", "serviceaccounts"):
        listed = json.loads(cluster.kubectl("get", "--raw", f"/api/v1/namespaces/{NAMESPACE}/{kind}"))
        for metadata in (item["metadata"] for item in listed["items"]):
            versions[f"{kind}/{metadata['name']}"] = metadata["uid"], metadata["resourceVersion"]
    return versions


@pytest.fixture(scope="module")
def saved(make_lab, tmp_path_factory):
    lab, directory = make_lab(nodes=3, balancers=1, addons=False), tmp_path_factory.mktemp("restore")
    key = configure_backups(lab, directory)
    cluster = bootstrap(lab, directory)
    first, *others = (f"c{number:05}" for number in range(OBJECTS))
    cluster.kubectl("create", "namespace", NAMESPACE)
    cluster.kubectl("create", "configmap", first, "-n", NAMESPACE, f"--from-literal=n={first}")
    copy_object(cluster, "configmaps", NAMESPACE, first, others)
    cluster.kubectl("create", "secret", "generic", "hidden", "-n", NAMESPACE, f"--from-literal=word={SECRET}")
    wait_until(lambda: len(objects(cluster)) >= OBJECTS + 3, 60)
    backup = lab.json("backup", "etcd")["backup"]["name"]
    listed = json.loads(cluster.kubectl("get", "--raw", f"/api/v1/namespaces/{NAMESPACE}/configmaps?limit=1"))
    return Saved(cluster, key, backup, objects(cluster), listed["metadata"]["resourceVersion"])


def test_a_dry_run_and_refused_restores_change_nothing(saved, tmp_path):
    cluster, lab = saved.cluster, saved.cluster.lab
    starts, restore, other_key = cluster.unit_starts(), ("restore", "etcd", saved.backup), str(tmp_path / "other")
    lab.cpkit(*saved.restore, "--dry-run")
    lab.cpkit(*saved.abort, code=Exit.USAGE)
    assert f"--confirm {lab.name}" in lab.cpkit(*restore, "--identity", str(saved.key), code=Exit.USAGE).stderr
    assert "prod" in lab.cpkit(*restore, "--identity", str(saved.key), "--confirm", "prod", code=Exit.USAGE).stderr
    cpkit("backup", "key", other_key)
    lab.cpkit(*restore, "--identity", other_key, "--confirm", lab.name, code=Exit.REFUSED)

    path = "/etc/kubernetes/encryption.yaml"
    lab.on("cp2", f"cp -a {path} /root/kept && echo '# changed' >> {path}")
    try:
        assert path in lab.cpkit(*saved.restore, code=Exit.REFUSED).stderr
    finally:
        lab.on("cp2", f"mv /root/kept {path}")
    assert cluster.unit_starts() == starts

    lab.node_command("pause", "cp3")
    try:
        assert "cp3" in lab.cpkit(*saved.restore, code=Exit.UNKNOWN).stderr
    finally:
        lab.node_command("unpause", "cp3")
    cluster.wait_until_healthy(120)
    assert saved.stages() == {""}
    assert cluster.unit_starts() | {"cp3": ""} == starts | {"cp3": ""}


def test_an_abort_returns_to_the_old_data(saved):
    cluster, (stage,) = saved.cluster, this_round(["switched", "prepared"], 1)
    cluster.kubectl("create", "namespace", "after-the-backup")
    with saved.held_before(stage, kill_task=False) as run:
        run.kill()
    cluster.lab.cpkit(*saved.abort)
    assert "after-the-backup" in saved.namespaces()
    cluster.wait_until_healthy()
    left = cluster.on_each("ls -d /var/lib/etcd.restore-* /var/lib/cpkit/restore.json 2>/dev/null; true")
    assert set(left.values()) == {""}


def test_ctrl_c_explains_how_to_go_on(saved):
    (stage,) = this_round(["prepared", "quiet"], 1)
    saved.cluster.kubectl("delete", "namespace", NAMESPACE, "--wait=false")
    wait_until(lambda: len(objects(saved.cluster)) < OBJECTS, 60)
    with saved.held_before(stage) as run:
        run.press_ctrl_c()
        assert "--abort" in run.output


def test_nothing_starts_with_the_old_data_after_a_power_cut(saved):
    lab = saved.cluster.lab
    with saved.held_before("switched") as run:
        run.kill()
    bootstrapped = run_cpkit("bootstrap", "-i", lab.name, "--yes")
    assert bootstrapped.returncode != Exit.OK
    assert "restore" in bootstrapped.stderr
    lab.node_command("stop", SLOW_NODE)
    assert SLOW_NODE in lab.cpkit(*saved.restore, code=Exit.UNKNOWN).stderr
    lab.node_command("start", SLOW_NODE)
    booted = "systemctl is-system-running --wait >/dev/null; systemctl show --property AssertResult --value etcd"
    assert lab.on(SLOW_NODE, booted) == "no"
    states = lab.on(SLOW_NODE, "systemctl is-active etcd kube-apiserver kube-controller-manager kube-scheduler; true")
    assert "active" not in states.split()
    assert saved.stages() == {"quiet", "switched"}


def test_once_etcd_has_the_new_data_the_restore_can_only_be_finished(saved):
    lab, (stage,) = saved.cluster.lab, this_round(["started", "serving", "done"], 1)
    with saved.held_before(stage) as run:
        run.kill()
    assert "/var/lib/etcd.before-" in lab.cpkit(*saved.abort, code=Exit.REFUSED).stderr
    lab.cpkit(*saved.restore)
    assert saved.stages() == {"done"}
    assert objects(saved.cluster) == saved.objects
    assert "after-the-backup" not in saved.namespaces()
    saved.cluster.wait_until_healthy()


def test_watches_must_list_again_and_only_the_old_data_is_left(saved):
    cluster = saved.cluster
    watch = f"watch=true&resourceVersion={saved.resource_version}&timeoutSeconds=5"
    _, output, error = cluster.try_kubectl("get", "--raw", f"/api/v1/namespaces/{NAMESPACE}/configmaps?{watch}")
    events = map(json.loads, output.splitlines())
    assert [(event["type"], event["object"].get("code")) for event in events] == [("ERROR", 410)], (output, error)
    assert all(cluster.on_each("ls -d /var/lib/etcd.before-*/member").values())
    traces = "ls /var/lib/cpkit/restore 2>/dev/null; find /etc/systemd/system -name cpkit-restore.conf; true"
    assert set(cluster.on_each(traces).values()) == {""}


def test_a_finished_restore_is_repeated_only_on_request(saved):
    """A script may run the same command again, which must not delete what was written since."""
    lab = saved.cluster.lab
    saved.cluster.kubectl("create", "namespace", "after-the-restore")
    for name in (saved.backup, "latest"):
        words = [name if word == saved.backup else word for word in saved.restore]
        assert "--again" in lab.cpkit(*words, code=Exit.REFUSED).stderr
    lab.cpkit(*saved.abort, code=Exit.USAGE)
    assert "after-the-restore" in saved.namespaces()
    lab.cpkit(*saved.restore, "--again", "--dry-run")


def test_neither_the_key_nor_a_secret_is_in_the_run_directories(saved):
    (key,) = (line for line in saved.key.read_text().splitlines() if line.startswith("AGE-SECRET-KEY"))
    files = [path for path in saved.cluster.lab.cluster_state.rglob("*") if path.is_file()]
    assert files
    assert not [path for path in files for secret in (key, SECRET) if secret.encode() in path.read_bytes()]
