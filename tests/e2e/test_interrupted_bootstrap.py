"""Interrupt a bootstrap in several ways and resume it; then check what a bootstrap refuses. The tests run in order."""

import shutil
import time
from contextlib import contextmanager
from random import Random

import pytest
from ruamel.yaml import YAML

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.lab.engine import find_engine
from cpkit.operations.etcd_maintenance import etcd_change
from cpkit.output.progress import JsonView
from cpkit.snapshot.collect import collect
from tests.e2e.background import in_background
from tests.e2e.cluster import Cluster
from tests.e2e.journal import Role, results, roles_started
from tests.e2e.lab import cpkit
from tests.e2e.playbooks import run_playbook
from tests.e2e.rotation import ROUND, this_round

pytestmark = pytest.mark.long(minutes=14)

CA = "/etc/kubernetes/pki/ca.crt"
# A run is killed shortly after tasks of these roles have started, in this order.
BEFORE_THE_API = [(Role.lock,), (Role.node,), (Role.artifacts,), (Role.pki,), (Role.load_balancer,), (Role.etcd,)]
WITH_THE_API = [
    (Role.kube_apiserver,),
    (Role.kube_controller_manager,),
    (Role.kube_scheduler,),
    (Role.kube_scheduler, Role.kube_apiserver),  # the administrators' binding
    (Role.cluster_addons,),
    (Role.node_components,),  # containerd and the firewall rules
    (Role.node_components, Role.node_components),  # the kubelet and the network
    (Role.node_components, Role.cluster_addons),  # the labels of the Node objects
]


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    """Empty machines, on which the first test creates the cluster."""
    return Cluster(make_lab(nodes=3, balancers=2), tmp_path_factory.mktemp("kubeconfig") / "admin.conf")


def bootstrap_words(cluster):
    return ("bootstrap", "--yes", "--kubeconfig", str(cluster.kubeconfig))


@contextmanager
def bootstrap_reaching(cluster, *roles):
    """Start a bootstrap, and yield it when tasks of these roles have started."""
    with in_background(cluster.lab, *bootstrap_words(cluster)) as run:
        run.wait_for_journal(lambda events: roles_started(events, *roles))
        yield run


def ca_checksums(cluster):
    return set(cluster.on_each(f"sha256sum {CA} 2>/dev/null || true").values()) - {""}


def etcd_cluster_ids(cluster):
    """Return the IDs of all etcd clusters that have ever run on the nodes."""
    logged = 'journalctl -u etcd -o cat 2>/dev/null | grep -o "\\"cluster-id\\":\\"[0-9a-f]*\\"" | sort -u'
    return {word for output in cluster.on_each(logged).values() for word in output.split()}


@contextmanager
def ssh_blocked(lab, node):
    """Reject all SSH packets to a node, including those of open connections."""
    engine, container = find_engine().client, f"cpkit-{lab.name}-{node}"
    rules = (
        "add table inet cut; add chain inet cut in { type filter hook input priority 0; }; "
        "add rule inet cut in tcp dport 22 reject with tcp reset"
    )
    engine.execute(container, ["nft", rules])
    try:
        yield
    finally:
        engine.execute(container, ["nft", "delete table inet cut"])


def test_a_bootstrap_resumes_after_kills_ctrl_c_a_power_cut_and_lost_ssh(cluster):
    lab, delays, cas = cluster.lab, Random(ROUND), set()

    def kill_at_some_of(points, count):
        for roles in this_round(points, count):
            with bootstrap_reaching(cluster, *roles) as run:
                time.sleep(delays.uniform(0, 1.5))  # varies the point within the role
                run.kill()
            cas.update(ca_checksums(cluster))

    kill_at_some_of(BEFORE_THE_API, 2)

    with bootstrap_reaching(cluster, Role.etcd) as run:
        run.press_ctrl_c()
        assert "cpkit unlock" in run.output
    cas.update(ca_checksums(cluster))

    with bootstrap_reaching(cluster, Role.kube_apiserver) as run:
        lab.power_off("cp2")
        assert run.wait() in {Exit.FAILED, Exit.UNKNOWN}, run.output
        assert "cp2" in run.events[-1]["message"]
    lab.node_command("start", "cp2")

    with bootstrap_reaching(cluster, Role.pki) as run, ssh_blocked(lab, "cp3"):  # cp3 keeps its lock
        assert run.wait() == Exit.UNKNOWN, run.output
        assert "cp3" in run.events[-1]["message"]

    kill_at_some_of(WITH_THE_API, 2)

    lab.cpkit(*bootstrap_words(cluster))
    assert len(cas) == 1, "a second CA was created"
    assert set(cluster.on_each(f"sha256sum {CA}").values()) == cas
    assert len(etcd_cluster_ids(cluster)) == 1, "a second etcd cluster was created"
    members = collect(load_inventory(lab.inventory)).etcd.members
    assert sorted((member.name, member.learner) for member in members) == [(f"cp{n}", False) for n in (1, 2, 3)]


def test_a_simultaneous_run_is_refused_and_the_first_one_changes_nothing(cluster):
    with bootstrap_reaching(cluster, Role.lock) as first:
        assert str(first.process.pid) in cluster.lab.cpkit(*bootstrap_words(cluster), code=Exit.LOCKED).stderr
        assert first.wait() == Exit.OK, first.output
        assert results(first.events) == []


@pytest.mark.parametrize("lock", ['{"owner": "alice@elsewhere", "since": 1700000000}', ""], ids=["held", "unreadable"])
def test_another_users_lock_is_respected_and_can_be_removed(cluster, lock):
    lab = cluster.lab
    lab.on("cp2", f"mkdir -p /run/cpkit && printf %s '{lock}' > /run/cpkit/lock.json")
    error = lab.cpkit(*bootstrap_words(cluster), code=Exit.LOCKED).stderr
    assert "cpkit unlock" in error
    assert ("alice@elsewhere" in error) == bool(lock)
    assert cluster.on_each("cat /run/cpkit/lock.json 2>/dev/null || echo none") == {
        "cp1": "none",
        "cp2": lock,
        "cp3": "none",
    }
    assert lab.json("unlock", "--yes")["released"] == ["cp2"]
    assert lab.on("cp2", "ls /run/cpkit") == ""


def test_etcd_maintenance_holds_the_lock(cluster, monkeypatch, tmp_path):
    inventory = cluster.lab.inventory
    with etcd_change(load_inventory(inventory), "etcd-defrag", JsonView()), monkeypatch.context() as patch:
        assert all(cluster.on_each("cat /run/cpkit/lock.json").values())
        patch.setenv("XDG_STATE_HOME", str(tmp_path))  # as on another machine, which does not see the local lock
        cpkit("etcd", "compact", "--keep", "1000", "--yes", "-i", str(inventory), code=Exit.LOCKED)
    assert set(cluster.on_each("ls /run/cpkit").values()) == {""}


def test_a_member_that_lost_its_data_is_not_started_empty_with_or_without_quorum(cluster):
    lab, inventory = cluster.lab, load_inventory(cluster.lab.inventory)
    lab.on("cp2", "systemctl stop etcd; mv /var/lib/etcd /var/lib/etcd.kept")
    try:
        members = collect(inventory).etcd.members
        assert "cpkit node replace cp2" in lab.cpkit(*bootstrap_words(cluster), code=Exit.REFUSED).stderr
        assert collect(inventory).etcd.members == members

        cluster.on_each("systemctl stop etcd", timeout=60)
        assert "cp2" in lab.cpkit(*bootstrap_words(cluster), code=Exit.REFUSED).stderr.partition("Error: ")[2]
        played = run_playbook(lab.inventory, "site.yml")
        assert {role for role, _ in results(played.events, "failed")} == {Role.pki}, played.output
        assert lab.on("cp2", "ls -A /var/lib | grep -x etcd || true") == ""
    finally:
        lab.on("cp2", "rm -rf /var/lib/etcd; mv /var/lib/etcd.kept /var/lib/etcd")
        cluster.on_each("systemctl start --no-block etcd")
    cluster.wait_until_healthy(120)


@pytest.fixture
def copied(cluster, tmp_path):
    """A copy of the lab's inventory that a test can change."""
    return shutil.copytree(cluster.lab.inventory, tmp_path / "inventory")


@pytest.mark.parametrize(
    ("hosts", "advice"),
    [({"cp4": 14, "cp5": 15}, "cpkit node add"), ({"cp2": None, "cp3": None}, "cpkit node remove")],
    ids=["grown", "shrunk"],
)
def test_an_inventory_with_other_members_is_refused(cluster, copied, hosts, advice):
    content = YAML().load(copied / "hosts.yml")
    nodes = content["all"]["children"]["control_plane"]["hosts"]
    network = cluster.lab.address("cp1").rpartition(".")[0]
    for name, number in hosts.items():
        nodes.pop(name, None)
        if number:
            nodes[name] = {"ansible_host": f"{network}.{number}"}
    YAML().dump(content, copied / "hosts.yml")
    starts = cluster.unit_starts()
    assert advice in cpkit(*bootstrap_words(cluster), "-i", str(copied), code=Exit.REFUSED).stderr
    assert cluster.unit_starts() == starts


def test_the_inventory_of_another_cluster_changes_nothing(cluster, copied):
    name, variables = cluster.lab.name, copied / "group_vars/all.yml"
    variables.write_text(variables.read_text().replace(f"cluster_name: {name}", "cluster_name: staging"))
    starts = cluster.unit_starts()
    for words in (
        ("bootstrap", "--yes"),
        ("reset", "--confirm", "staging", "--no-backup"),
        ("reconfigure", "--yes"),
        ("rotate-certs", "--all", "--yes"),
        ("etcd", "defrag", "--force", "--yes"),
        ("unlock", "--yes"),
        ("backup", "etcd", "--no-encrypt", "--store", str(copied / "store")),
    ):
        assert name in cpkit(*words, "-i", str(copied), code=Exit.REFUSED).stderr, words
    for playbook in ("upgrade.yml", "restore.yml", "reset.yml"):
        played = run_playbook(copied, playbook)
        failures = [event["message"] for event in played.events if event.get("state") == "failed"]
        assert played.code != 0, playbook
        assert any(name in message for message in failures), played.output
    assert cluster.unit_starts() == starts


def test_a_load_balancer_lost_during_bootstrap_is_added_by_the_same_command(cluster):
    lab, files = cluster.lab, "/etc/haproxy/haproxy.cfg /etc/haproxy/kubernetes-ca.crt /etc/keepalived/keepalived.conf"
    lab.on("lb1", f"systemctl disable --now haproxy keepalived; rm -r {files} /etc/cpkit")
    with bootstrap_reaching(cluster, Role.lock) as run:
        lab.power_off("lb1")
        assert run.wait() == Exit.UNKNOWN, run.output
        assert run.events[-1]["outcome"] == "done", "the run goes on without lb1"
    assert cluster.kubectl("get", "--raw", "/readyz") == "ok"
    result = lab.json(*bootstrap_words(cluster), code=Exit.UNKNOWN)  # this time lb1 is down from the start
    assert {problem["node"] for problem in result["problems"]} - {""} == {"lb1"}
    lab.node_command("start", "lb1")
    lab.cpkit(*bootstrap_words(cluster))
    assert lab.on("lb1", "systemctl is-active haproxy keepalived").split() == ["active"] * 2
