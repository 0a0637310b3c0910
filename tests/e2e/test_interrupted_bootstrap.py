"""Interrupt a bootstrap at any moment and in any way, and resume it with the same command."""

import hashlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import Cluster
from cpkit.lab.engine import find_engine
from cpkit.operations.etcd_maintenance import etcd_change
from cpkit.output.progress import JsonView
from cpkit.paths import ansible_root
from cpkit.run import ORPHAN_TIMEOUT
from cpkit.snapshot.collect import collect
from tests.e2e.cluster import Cluster as RunningCluster
from tests.e2e.cluster import bootstrap
from tests.e2e.lab import TIMEOUT, Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=26)

SEED = int(os.environ.get("CPKIT_SEED", time.time_ns() % 100_000))
CA = "/etc/kubernetes/pki/ca.crt"
API_SERVER = "Install and start kube-apiserver"
Event = dict[str, Any]


def inventory_of(lab: Lab) -> Cluster:
    return load_inventory(lab.inventory)


def on_each(lab: Lab, line: str) -> dict[str, str]:
    """Run a shell command on every node of a lab that may have no cluster yet."""
    return RunningCluster(lab, Path()).on_each(line)


def ca_fingerprints(lab: Lab) -> set[str]:
    """Return the fingerprints of the cluster CAs on the nodes."""
    found = on_each(lab, f"cat {CA} 2>/dev/null || true").values()
    return {hashlib.sha256(pem.encode()).hexdigest()[:12] for pem in found if pem}


def cluster_ids(lab: Lab) -> set[str]:
    """Return the IDs of the etcd clusters in the nodes' logs."""
    words = 'journalctl -u etcd -o cat 2>/dev/null | grep -o "\\"cluster-id\\":\\"[0-9a-f]*\\"" | sort -u'
    return {word for output in on_each(lab, words).values() for word in output.split()}


def newest_run(lab: Lab) -> Path | None:
    runs = lab.runs("bootstrap")
    return runs[-1] if runs else None


def events(run: Path | None) -> list[Event]:
    """Return the events of a journal, without an incomplete last line."""
    journal = run / "run.jsonl" if run else None
    if not journal or not journal.exists():
        return []
    return [json.loads(line) for line in journal.read_text().splitlines(keepends=True) if line.endswith("\n")]


class BootstrapRun:
    """A running `cpkit bootstrap`, in its own process group as in a terminal."""

    def __init__(self, lab: Lab, *words: str) -> None:
        self.lab = lab
        self._before = newest_run(lab)
        command = [sys.executable, "-m", "cpkit", "bootstrap", "-i", str(lab.inventory), "--yes", *words]
        self.process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0
        )
        self.output = ""

    @property
    def events(self) -> list[Event]:
        run = newest_run(self.lab)
        return events(run) if run != self._before else []

    def wait_for(self, reached: Callable[[list[Event]], bool]) -> None:
        """Wait until the events fulfil a condition, or the run has ended."""
        deadline = time.monotonic() + TIMEOUT
        while not reached(self.events):
            if self.process.poll() is not None:
                return
            assert time.monotonic() < deadline, self.events[-1:]
            time.sleep(0.005)

    def wait_for_task(self, name: str) -> None:
        self.wait_for(lambda found: any(event["event"] == "task" and event["name"] == name for event in found))
        assert self.process.poll() is None, f"{name} was never reached: {self.wait()}\n{self.output}"

    def wait(self) -> int:
        """Wait for the exit code; the output is then in `output`."""
        out, err = self.process.communicate(timeout=TIMEOUT)
        self.output = out + err
        return self.process.returncode


@contextmanager
def start_bootstrap(lab: Lab, *words: str) -> Iterator[BootstrapRun]:
    """Start a bootstrap, and kill it if the body fails."""
    run = BootstrapRun(lab, *words)
    try:
        yield run
    finally:
        if run.process.poll() is None:
            run.process.kill()
        run.process.communicate()


def ansible_processes(lab: Lab) -> list[str]:
    """Return the Ansible processes of a lab."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if "ansible-playbook" in command and f"/labs/{lab.name}/" in command:
            found.append(command)
    return found


def ansible_ends(lab: Lab) -> bool:
    """Wait for the end of Ansible; it is checked twice, as a process that is being forked may be missed."""
    deadline, quiet = time.monotonic() + ORPHAN_TIMEOUT, 0
    while quiet < 2 and time.monotonic() < deadline:
        quiet = 0 if ansible_processes(lab) else quiet + 1
        time.sleep(0.05)
    return quiet == 2


def finish_bootstrap(lab: Lab) -> str:
    """Finish the bootstrap, and check for one CA, one etcd cluster and nothing left to change."""
    before, identity = ca_fingerprints(lab), cluster_ids(lab)
    done = run_cpkit("bootstrap", "-i", str(lab.inventory), "--yes", timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    after = ca_fingerprints(lab)
    assert len(after) == 1
    assert before <= after, "a second CA was created"
    assert len(set(on_each(lab, f"sha256sum < {CA}").values())) == 1, "a node has no CA, or another one"
    now = cluster_ids(lab)
    assert len(now) == 1
    assert identity <= now, "a second etcd cluster was created"
    members = collect(inventory_of(lab)).etcd.members
    assert sorted(member.name for member in members if not member.learner) == ["cp1", "cp2", "cp3"]
    assert len(members) == 3
    again = run_cpkit("bootstrap", "-i", str(lab.inventory), "--yes", timeout=TIMEOUT)
    assert again.returncode == 0, again.stderr
    assert "is healthy: 0 changes" in again.stdout
    return done.stderr


def recreate(lab: Lab) -> None:
    """Replace the machines of the lab by empty ones."""
    for verb in (("down", lab.name), ("up", lab.name, "--nodes", "3", "--balancers", "2", "--workers", "0")):
        done = run_cpkit("lab", *verb)
        assert done.returncode == 0, done.stderr


def kill_at(lab: Lab, moment: int) -> str:
    """Kill a run after this many lines of its journal, and return what it was doing."""
    with start_bootstrap(lab) as run:
        run.wait_for(lambda found: len(found) >= moment)
        run.process.kill()
        code = run.wait()
        last = run.events[-1]
    assert code in {-signal.SIGKILL, 0}, run.output  # a short run may be over before
    assert ansible_ends(lab), "Ansible outlived cpkit"
    return f"{moment}: {last.get('task') or last.get('name') or last.get('step') or last['event']}"


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    return make_lab(nodes=3, balancers=2)


def test_a_bootstrap_killed_ten_times_finishes_with_one_ca_and_one_etcd_cluster(lab: Lab) -> None:
    chance = random.Random(SEED)  # noqa: S311 - nothing secret
    moments = [chance.randrange(1 + 15 * part, 16 + 15 * part) for part in range(10)]  # of some 150 lines
    print(f"seed {SEED}, moments {moments}")  # noqa: T201 - shown when the test fails
    cas: set[str] = set()
    for moment in moments:
        print("killed at", kill_at(lab, moment))  # noqa: T201
        cas |= ca_fingerprints(lab)
        assert len(cas) <= 1, "a second CA was created"
    finish_bootstrap(lab)
    assert cas <= ca_fingerprints(lab)


def block_ssh(lab: Lab, node: str) -> None:
    """Reject all SSH packets to a node, also of open connections; the container's engine sets the rule."""
    rules = (
        "add table inet cut; add chain inet cut in { type filter hook input priority 0; }; "
        "add rule inet cut in tcp dport 22 reject with tcp reset"
    )
    find_engine().client.execute(f"cpkit-{lab.name}-{node}", ["nft", rules])


def unblock_ssh(lab: Lab, node: str) -> None:
    find_engine().client.execute(f"cpkit-{lab.name}-{node}", ["nft", "delete table inet cut"])


def test_a_bootstrap_resumes_after_a_kill_ctrl_c_power_cut_and_lost_ssh(lab: Lab, tmp_path: Path) -> None:
    recreate(lab)
    delay = random.Random(SEED).uniform(0, 1.5)  # noqa: S311 - nothing secret
    print(f"seed {SEED}, delay {delay:.2f}")  # noqa: T201 - shown when the test fails

    with start_bootstrap(lab) as run:
        run.wait_for_task("Install CAs, certificates and kubeconfigs")
        time.sleep(delay)
        run.process.kill()
        run.wait()
    assert ansible_ends(lab)
    first = ca_fingerprints(lab)
    assert len(first) <= 1

    with start_bootstrap(lab) as run:
        run.wait_for_task("Install and start etcd")
        os.killpg(run.process.pid, signal.SIGINT)  # as a terminal does
        assert run.wait() == Exit.INTERRUPTED
    assert "Error: interrupted" in run.output
    assert "Run the same command again" in run.output
    assert "cpkit unlock" in run.output
    assert "Traceback" not in run.output
    assert ansible_ends(lab)

    with start_bootstrap(lab) as run:
        run.wait_for_task(API_SERVER)
        lab.power_off("cp2")
        assert run.wait() in {Exit.FAILED, Exit.UNKNOWN}, run.output
    assert "cp2" in run.output
    lab.node_command("start", "cp2")

    with start_bootstrap(lab) as run:
        run.wait_for_task("Install CAs, certificates and kubeconfigs")  # cp3 still has its lock
        block_ssh(lab, "cp3")
        code = run.wait()
    assert code == Exit.UNKNOWN, run.output
    assert "Error: cp3: " in run.output
    assert "Run the same command again" in run.output or "run the same command again" in run.output
    assert ansible_ends(lab)
    unblock_ssh(lab, "cp3")

    with start_bootstrap(lab) as run:
        run.wait_for_task("Bind the administrators' group to cluster-admin")
        run.process.kill()
        run.wait()
    assert ansible_ends(lab)
    finish_bootstrap(lab)
    assert first <= ca_fingerprints(lab)


@pytest.fixture(scope="module")
def running(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> RunningCluster:
    return bootstrap(lab, tmp_path_factory.mktemp("kubeconfig"))


@pytest.fixture
def cluster(running: RunningCluster) -> RunningCluster:
    """A healthy cluster, the same for all tests."""
    running.wait_until_healthy()
    return running


@pytest.fixture
def copied(lab: Lab, tmp_path: Path) -> Path:
    """A copy of the lab's inventory, to be changed."""
    return Path(shutil.copytree(lab.inventory, tmp_path / "inventory"))


def failed_bootstrap(inventory: Path, code: int = Exit.REFUSED) -> str:
    """Run a bootstrap that must fail, and return its errors."""
    done = run_cpkit("bootstrap", "-i", str(inventory), "--yes", timeout=TIMEOUT)
    assert done.returncode == code, done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr


def plain_ansible(inventory: Path, playbook: str = "site.yml") -> subprocess.CompletedProcess[str]:
    """Run a playbook without cpkit."""
    program = Path(sys.executable).with_name("ansible-playbook")
    playbooks = ansible_root() / "playbooks"
    command = [str(program), "--inventory", str(inventory / "hosts.yml"), str(playbooks / playbook)]
    environment = os.environ | {"ANSIBLE_CONFIG": str(playbooks / "ansible.cfg")}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT, check=False)


@contextmanager
def without_data(cluster: RunningCluster, *, stopped: str) -> Iterator[None]:
    """Remove etcd's data from cp2 and stop etcd on some nodes, while the body runs."""
    cluster.on_each("systemctl stop etcd", stopped.split())
    cluster.on_each("mv /var/lib/etcd /var/lib/etcd.kept", ["cp2"])
    try:
        yield
    finally:
        cluster.on_each("rm -rf /var/lib/etcd; mv /var/lib/etcd.kept /var/lib/etcd", ["cp2"])
        cluster.on_each("systemctl start etcd", stopped.split())
        cluster.wait_until_healthy()


def test_a_member_that_lost_its_data_is_not_started_empty(cluster: RunningCluster) -> None:
    with without_data(cluster, stopped="cp2"):
        before = collect(inventory_of(cluster.lab)).etcd
        output = failed_bootstrap(cluster.lab.inventory)
        assert "cp2: the cluster exists, but this node has lost its etcd data" in output
        assert "Is its disk mounted?" in output
        after = collect(inventory_of(cluster.lab)).etcd
        assert after.members == before.members
        assert after.revision >= before.revision > 0
        assert cluster.on_each("ls -A /var/lib | grep -x etcd || true", ["cp2"]) == {"cp2": ""}


def test_without_quorum_a_member_that_lost_its_data_is_not_started_empty_either(cluster: RunningCluster) -> None:
    with without_data(cluster, stopped="cp1 cp2 cp3"):
        assert "cp2: the cluster exists, but this node has lost its etcd data" in failed_bootstrap(
            cluster.lab.inventory
        )
        played = plain_ansible(cluster.lab.inventory)
        assert played.returncode != 0
        assert "cp2: the cluster exists, but this node has lost its etcd data" in played.stdout
        assert cluster.on_each("ls -A /var/lib | grep -x etcd || true", ["cp2"]) == {"cp2": ""}


@pytest.mark.parametrize(
    ("hosts", "reason"),
    [
        ({"cp4": 14, "cp5": 15}, "the cluster exists, and cp4, cp5 are not a member of it"),
        ({"cp2": None, "cp3": None}, "which is not a control-plane node of the inventory"),
    ],
    ids=["grown", "shrunk"],
)
def test_an_inventory_with_other_members_is_refused(
    cluster: RunningCluster, copied: Path, hosts: dict[str, int | None], reason: str
) -> None:
    path = copied / "hosts.yml"
    body = YAML().load(path.read_text())
    nodes = body["all"]["children"]["control_plane"]["hosts"]
    network = cluster.lab.address("cp1").rpartition(".")[0]
    for name, number in hosts.items():
        nodes.pop(name, None)
        if number:
            nodes[name] = {"ansible_host": f"{network}.{number}"}
    with path.open("w") as stream:
        YAML().dump(body, stream)
    started = cluster.unit_starts()
    assert reason in failed_bootstrap(copied)
    assert cluster.unit_starts() == started


def test_a_changed_flag_restarts_nothing(cluster: RunningCluster, copied: Path) -> None:
    with (copied / "group_vars/all.yml").open("a") as variables:
        variables.write("etcd_quota_backend_bytes: 4294967296\n")
    started = cluster.unit_starts()
    output = failed_bootstrap(copied, Exit.FAILED)
    assert "etcd.service is running and these would change: /etc/systemd/system/etcd.service" in output
    assert "cpkit plan, then run cpkit reconfigure" in output
    assert cluster.unit_starts() == started
    cluster.wait_until_healthy()


def test_a_second_simultaneous_run_is_refused_naming_the_first(cluster: RunningCluster) -> None:
    with start_bootstrap(cluster.lab) as first:
        first.wait_for(lambda found: len(found) > 1)
        output = failed_bootstrap(cluster.lab.inventory, Exit.LOCKED)
        assert f"cluster {cluster.lab.name} is locked: " in output
        assert f"runs bootstrap (process {first.process.pid})" in output
        assert first.wait() == 0, first.output


def test_another_users_lock_is_respected_and_can_be_removed(cluster: RunningCluster) -> None:
    lock = '{"owner": "alice@elsewhere", "since": 1700000000}'
    cluster.on_each(f"mkdir -p /run/cpkit && echo '{lock}' > /run/cpkit/lock.json", ["cp2"])
    output = failed_bootstrap(cluster.lab.inventory, Exit.LOCKED)
    assert "Error: cp2: the cluster is locked by alice@elsewhere since 2023-11-14 22:13:20 UTC" in output
    assert "cpkit unlock" in output
    locks = cluster.on_each("cat /run/cpkit/lock.json 2>/dev/null || true")
    assert locks == {"cp1": "", "cp2": lock, "cp3": ""}
    assert "cp2: alice@elsewhere, since" in run_cpkit("unlock", "-i", cluster.lab.name, "--yes").stderr
    done = run_cpkit("bootstrap", "-i", cluster.lab.name, "--yes")
    assert (done.returncode, "0 changes" in done.stdout) == (0, True), done.stderr


def test_an_unreadable_lock_can_be_removed(cluster: RunningCluster) -> None:
    cluster.on_each("mkdir -p /run/cpkit && : > /run/cpkit/lock.json", ["cp2"])
    assert "cp2: the cluster is locked" in failed_bootstrap(cluster.lab.inventory, Exit.LOCKED)
    done = run_cpkit("unlock", "-i", cluster.lab.name, "--yes")
    assert "cp2: unknown" in done.stderr, done.stdout
    assert cluster.on_each("ls /run/cpkit", ["cp2"]) == {"cp2": ""}


def test_etcd_maintenance_holds_the_lock(cluster: RunningCluster) -> None:
    lab = inventory_of(cluster.lab)
    with etcd_change(lab, "etcd-defrag", JsonView()):
        assert set(cluster.on_each("cat /run/cpkit/lock.json").values()) != {""}
        elsewhere = os.environ | {"XDG_STATE_HOME": str(cluster.kubeconfig.parent)}  # as in another container
        command = [
            sys.executable,
            "-m",
            "cpkit",
            "etcd",
            "compact",
            "--keep",
            "1000",
            "--yes",
            "-i",
            str(lab.inventory),
        ]
        other = subprocess.run(command, env=elsewhere, capture_output=True, text=True, timeout=60, check=False)
        assert (other.returncode, "the cluster is locked by" in other.stderr) == (Exit.LOCKED, True), other.stderr
    assert set(cluster.on_each("ls /run/cpkit").values()) == {""}


CHANGES = (
    ("bootstrap", "--yes"),
    ("reset", "--confirm", "staging", "--no-backup"),
    ("reconfigure", "--yes"),
    ("rotate-certs", "--all", "--yes"),
    ("etcd", "defrag", "--force", "--yes"),
    ("unlock", "--yes"),
)


def test_the_inventory_of_another_cluster_changes_nothing(cluster: RunningCluster, copied: Path) -> None:
    variables = copied / "group_vars/all.yml"
    variables.write_text(variables.read_text().replace(f"cluster_name: {cluster.lab.name}", "cluster_name: staging"))
    started = cluster.unit_starts()
    backup = ("backup", "etcd", "--no-encrypt", "--store", str(copied / "store"))
    for words in (*CHANGES, backup):
        done = run_cpkit(*words, "-i", str(copied))
        assert done.returncode == Exit.REFUSED, (words, done.stderr)
        assert f"belongs to the cluster {cluster.lab.name}" in done.stderr, words
    for playbook in ("upgrade.yml", "restore.yml", "reset.yml"):
        played = plain_ansible(copied, playbook)
        assert played.returncode != 0, playbook
        assert f"belongs to the cluster {cluster.lab.name}" in played.stdout, played.stdout
    assert cluster.unit_starts() == started


def test_a_load_balancer_lost_during_bootstrap_is_added_by_the_same_command(cluster: RunningCluster) -> None:
    lab = cluster.lab
    files = "/etc/haproxy/haproxy.cfg /etc/haproxy/kubernetes-ca.crt /etc/keepalived/keepalived.conf /etc/cpkit"
    cluster.on_each(f"systemctl disable --now haproxy keepalived; rm -r {files}", ["lb1"])
    with start_bootstrap(lab, "--kubeconfig", str(cluster.kubeconfig)) as run:
        run.wait_for_task("Take the cluster's lock and read the node's files")
        lab.power_off("lb1")
        assert run.wait() == Exit.UNKNOWN, run.output
    assert f"{lab.name} works without lb1" in run.output
    assert cluster.kubectl("get", "--raw", "/readyz") == "ok"
    assert run_cpkit("bootstrap", "-i", lab.name, "--yes").returncode == Exit.UNKNOWN  # it is missing from the start
    lab.node_command("start", "lb1")
    finish_bootstrap(lab)
