"""The operator takes backups, renews certificates and upgrades, even if its replicas are killed. Tests run in order."""

import json
import shutil
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.lab.layout import KEY_NAME, lab_dir
from cpkit.paths import cache_dir, state_dir
from cpkit.pki.leaves import leaves_of
from cpkit.snapshot.leaves import node_identity
from tests.contract import s3_server
from tests.contract.sshd import use_home
from tests.e2e.certificates import leaf_files, read_authorities, renewed, serials, write_files
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, cpkit, run_cpkit
from tests.e2e.load import no_failed_requests
from tests.e2e.upgrades import NEWEST, nodes_where

pytestmark = pytest.mark.long(minutes=21)

SHARED = "/var/cache/cpkit/artifacts/lab"  # on the nodes: a directory of this machine's cache
MIRROR = f"systemd-run --unit=mirror python3 -m http.server --directory {SHARED}/mirror 8000"
S3_USER, S3_PASSWORD = "tester", "5f0c2a9e71d4b836"
S3 = f"""mkdir --parents /srv/s3/buckets/backups /srv/s3/meta
systemd-run --unit=s3 --setenv=ROOT_ACCESS_KEY={S3_USER} --setenv=ROOT_SECRET_KEY={S3_PASSWORD} \\
  {SHARED}/versitygw --port :7070 posix --sidecar /srv/s3/meta /srv/s3/buckets"""
ACCOUNT = "--as=system:serviceaccount:cpkit:cpkit-operator"


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A home directory whose SSH settings reach the store, with cpkit's own files where they are."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(state_dir().parent))
        patch.setenv("XDG_CACHE_HOME", str(cache_dir().parent))
        use_home(directory := tmp_path_factory.mktemp("home"), patch)
        (directory / ".ssh").mkdir(mode=0o700)
        yield directory


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, home: Path, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """A cluster with the operator, a store for backups on lb1, and a mirror of binaries on lb2."""
    lab, directory = make_lab(nodes=3, balancers=2, workers=1, addons=False), tmp_path_factory.mktemp("operator")
    store, mirror = lab.address("lb1"), lab.address("lb2")
    recipient = run_cpkit("backup", "key", str(directory / "backup.key")).stdout.strip()
    with (lab.inventory / "group_vars" / "all.yml").open("a") as file:
        file.write(f"backup_store: sftp://admin@{store}/home/admin/backups\nbackup_recipients: [{recipient}]\n")
        file.write(f"artifacts_source: http://{mirror}:8000\n")
    cluster = bootstrap(lab, directory)
    done = run_cpkit("lab", "operator", lab.name, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    shutil.copy(lab_dir(lab.name) / KEY_NAME, home / ".ssh")
    shutil.copy(lab.inventory / "known_hosts", home / ".ssh")
    keys = f"aws_access_key_id = {S3_USER}\naws_secret_access_key = {S3_PASSWORD}\n"
    (home / ".ssh" / "aws-credentials").write_text(f"[default]\n{keys}")
    files = [f"--from-file={home}/.ssh/{name}" for name in (KEY_NAME, "known_hosts", "aws-credentials")]
    cluster.kubectl("create", "secret", "generic", "cpkit-store", "--namespace=cpkit", *files)
    cluster.kubectl("delete", "pods", "--namespace=cpkit", "--all")  # they see the new Secret at once
    return cluster


def get(cluster: Cluster, kind: str, name: str = "cluster") -> dict[str, Any]:
    return json.loads(cluster.kubectl("get", kind, name, "--namespace=cpkit", "--output=json"))


def condition(cluster: Cluster, name: str) -> dict[str, str]:
    """Return a condition of the ControlPlane, empty while there is none."""
    conditions = get(cluster, "controlplane").get("status", {}).get("conditions", ())
    return next((entry for entry in conditions if entry["type"] == name), {})


def leader(cluster: Cluster) -> str:
    """Return the name of the Pod that holds the lease, or an empty string."""
    lease = json.loads(cluster.kubectl("get", "lease", "cpkit-operator", "--namespace=cpkit", "--output=json"))
    return str(lease["spec"].get("holderIdentity") or "").partition("_")[0]


def kill_leader(cluster: Cluster) -> None:
    """Kill the leading replica, and wait until another one takes over."""
    killed = leader(cluster)
    cluster.kubectl("delete", "pod", killed, "--namespace=cpkit", "--grace-period=0", "--force")
    wait_until(lambda: leader(cluster) not in {"", killed}, 120)


def create(cluster: Cluster, kind: str, name: str, **spec: Any) -> None:
    body = {"apiVersion": "cpkit.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    cluster.kubectl("create", "--namespace=cpkit", "--filename=-", stdin=json.dumps(body))


def patch(cluster: Cluster, kind: str, name: str, **spec: Any) -> None:
    text = json.dumps({"spec": spec})
    cluster.kubectl("patch", kind, name, "--namespace=cpkit", "--type=merge", f"--patch={text}")


def wait_for_backup(cluster: Cluster, name: str, phase: str) -> None:
    wait_until(
        lambda: get(cluster, "backup", name).get("status", {}).get("phase") == phase,
        120,
        lambda: str(get(cluster, "backup", name)),
    )


def take_backup(cluster: Cluster, name: str, **spec: Any) -> None:
    create(cluster, "Backup", name, **spec)
    wait_for_backup(cluster, name, "Completed")


def backups(cluster: Cluster) -> list[dict[str, Any]]:
    return json.loads(cluster.kubectl("get", "backups", "--namespace=cpkit", "--output=json"))["items"]


def completed(cluster: Cluster) -> set[str]:
    return {
        backup["status"]["backup"]
        for backup in backups(cluster)
        if backup.get("status", {}).get("phase") == "Completed"
    }


def test_the_status_reports_health_and_a_second_install_changes_nothing(cluster: Cluster) -> None:
    wait_until(
        lambda: condition(cluster, "Healthy").get("status") == "True", 120, lambda: str(get(cluster, "controlplane"))
    )
    status = get(cluster, "controlplane")["status"]
    assert (status["members"], status["mayFail"]) == ("3/3", 1)
    path = "jsonpath={.spec.template.spec.containers[0].image}"
    image = cluster.kubectl("get", "deployment", "cpkit-operator", "--namespace=cpkit", "--output", path)
    assert cluster.lab.json("operator", "install", "--image", image, "--yes")["changed"] == []


@pytest.mark.parametrize(
    ("words", "allowed"),
    [
        (("get", "secret/cpkit-inventory", "--namespace=cpkit"), True),
        (("get", "secret/cpkit-store", "--namespace=cpkit"), False),
        (("list", "secrets", "--namespace=cpkit"), False),
        (("get", "secrets", "--namespace=kube-system"), False),
        (("create", "pods", "--namespace=cpkit"), False),
        (("delete", "controlplanes.cpkit.dev", "--namespace=cpkit"), False),
        (("patch", "controlplanes.cpkit.dev", "--namespace=cpkit"), False),
        (("list", "nodes"), False),
        (("get", "namespaces/default"), False),
    ],
)
def test_its_service_account_has_only_the_permissions_that_it_needs(
    cluster: Cluster, words: tuple[str, ...], allowed: bool
) -> None:
    assert cluster.try_kubectl("auth", "can-i", *words, ACCOUNT)[1] == ("yes" if allowed else "no")


def test_a_schedule_takes_backups_after_the_backup_location_was_unreachable(cluster: Cluster) -> None:
    for number in range(2):
        take_backup(cluster, f"old-{number}")
    old = completed(cluster)
    cluster.lab.power_off("lb1")
    create(cluster, "BackupSchedule", "often", schedule="* * * * *", keep={"last": 2})
    wait_until(lambda: any(backup.get("status", {}).get("phase") == "Retrying" for backup in backups(cluster)), 120)
    cluster.lab.node_command("start", "lb1")
    wait_until(lambda: bool(completed(cluster) - old), 240, lambda: str(backups(cluster)))
    patch(cluster, "backupschedule", "often", suspend=True)
    wait_until(lambda: len(completed(cluster)) == 2, 60, lambda: str(backups(cluster)))
    assert run_cpkit("backup", "etcd", "-i", cluster.lab.name).returncode == 0

    def agree() -> bool:
        listed = cluster.lab.json("backup", "list")["backups"]
        return {backup["name"] for backup in listed} == completed(cluster)

    cluster.kubectl("delete", "pod", leader(cluster), "--namespace=cpkit")  # a new leader syncs immediately
    wait_until(agree, 120)


def test_the_deletion_policy_delete_removes_the_data(cluster: Cluster) -> None:
    take_backup(cluster, "passing", deletionPolicy="Delete")
    name = get(cluster, "backup", "passing")["status"]["backup"]
    cluster.kubectl("delete", "backup", "passing", "--namespace=cpkit", "--timeout=60s")
    listed = cluster.lab.json("backup", "list")["backups"]
    assert name not in {backup["name"] for backup in listed}


def test_a_backup_is_kept_in_s3(cluster: Cluster, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(s3_server.build(), cache_dir() / "artifacts" / "lab")
    cluster.lab.on("lb2", S3)
    store = f"s3://backups/{cluster.lab.name}?endpoint=http://{cluster.lab.address('lb2')}:7070&region=us-east-1"
    take_backup(cluster, "in-s3", store=store)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(home / ".ssh" / "aws-credentials"))
    listed = json.loads(run_cpkit("backup", "list", "-i", cluster.lab.name, "--store", store, "-o", "json").stdout)
    assert [backup["name"] for backup in listed["backups"]] == [get(cluster, "backup", "in-s3")["status"]["backup"]]


def test_a_backup_is_taken_although_the_leader_is_killed_meanwhile(cluster: Cluster) -> None:
    create(cluster, "Backup", "cut-off")
    wait_for_backup(cluster, "cut-off", "Running")
    kill_leader(cluster)
    assert "backup" not in get(cluster, "backup", "cut-off")["status"], "the backup finished before the kill"
    wait_for_backup(cluster, "cut-off", "Completed")
    assert get(cluster, "backup", "cut-off")["status"]["duration"].endswith("s")
    listed = cluster.lab.json("backup", "list")["backups"]
    assert get(cluster, "backup", "cut-off")["status"]["backup"] in {backup["name"] for backup in listed}


def test_a_certificate_that_expires_soon_is_renewed_although_the_leader_is_killed(cluster: Cluster) -> None:
    lab, inventory = cluster.lab, load_inventory(cluster.lab.inventory)
    (leaf,) = (
        leaf for leaf in leaves_of(node_identity(inventory, inventory.control_plane[1])) if leaf.name == "scheduler"
    )
    issued = datetime.now(UTC) - timedelta(hours=23)
    write_files(lab, "cp2", leaf_files(leaf, read_authorities(lab), days=1, now=issued))
    before, starts = serials(lab), cluster.unit_starts()
    with no_failed_requests(cluster.kubeconfig, per_kind=1, pace=0.2):
        wait_until(lambda: condition(cluster, "Upgrading").get("status") == "True", 120)
        kill_leader(cluster)
        wait_until(lambda: bool(renewed(lab, before)), 180, poll=3)
    wait_until(lambda: condition(cluster, "Upgrading").get("reason") == "Done", 60)
    assert renewed(lab, before) == {("cp2", "scheduler")}
    assert cluster.unit_starts() == starts


def test_a_new_version_in_the_spec_reaches_all_nodes_although_replicas_are_killed(cluster: Cluster) -> None:
    lab, newest, renew = cluster.lab, str(NEWEST.kubernetes), ("rotate-certs", "--all", "--yes")
    cpkit("artifacts", "export", str(cache_dir() / "artifacts" / "lab" / "mirror"), "--version", newest)
    lab.on("lb2", MIRROR)

    def wait_for(reached: Callable[[], bool]) -> None:
        wait_until(reached, TIMEOUT, lambda: str(condition(cluster, "Upgrading")), poll=2)

    def selects(component: str, version: object) -> bool:
        return bool(nodes_where(cluster, f"readlink /opt/cpkit/{component}/current | grep -x {version}"))

    with no_failed_requests(cluster.kubeconfig, per_kind=1, pace=0.2):
        lock = '{"owner": "alice@elsewhere", "since": 1700000000}'
        cluster.on_each(f"mkdir -p /run/cpkit && echo '{lock}' >/run/cpkit/lock.json")
        patch(cluster, "controlplane", "cluster", kubernetesVersion=newest)
        wait_until(lambda: condition(cluster, "Upgrading").get("reason") == "Locked", 300)
        assert not selects("etcd", NEWEST.etcd)
        lab.cpkit("unlock", "--yes")
        wait_for(lambda: selects("etcd", NEWEST.etcd))
        assert "operator" in lab.cpkit(*renew, code=Exit.LOCKED).stderr
        kill_leader(cluster)
        wait_for(lambda: selects("kube-apiserver", newest))
        cluster.kubectl("delete", "pods", "--all", "--namespace=cpkit", "--grace-period=0", "--force")
        wait_for(lambda: get(cluster, "controlplane")["status"].get("appliedVersion") == newest)
    assert cluster.kubelet_versions() == [f"v{newest}"] * 4


def test_uninstalling_leaves_the_backups_and_nothing_else(cluster: Cluster) -> None:
    take_backup(cluster, "last", deletionPolicy="Delete")
    words = ("operator", "uninstall", "-i", cluster.lab.name, "--confirm", cluster.lab.name)
    stored = cluster.lab.json("backup", "list")["backups"]
    done = run_cpkit(*words, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    assert cluster.try_kubectl("get", "namespace", "cpkit")[0] != 0
    assert "cpkit.dev" not in cluster.kubectl("get", "crds", "--output=name")
    left = cluster.on_each("getent passwd cpkit-operator; ls /etc/sudoers.d /var/lib | grep cpkit-operator || true")
    assert set(left.values()) == {""}
    still = cluster.lab.json("backup", "list")["backups"]
    assert still == stored
