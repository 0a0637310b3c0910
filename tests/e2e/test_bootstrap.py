"""Bootstrap three nodes and two load balancers, and check the cluster, its files and the records of the run."""

import base64
import json
import os
import re
import shutil
import ssl
import stat
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from cpkit.errors import Exit
from cpkit.paths import state_dir
from tests.e2e.cluster import HEALTHY, Cluster, bootstrap, wait_until
from tests.e2e.lab import Lab, LabFactory, cpkit_json, run_cpkit, with_variables

pytestmark = pytest.mark.long(minutes=9)

PLAINTEXT = "plaintext-5f0c2a9e71d4b836"
ETCD = "/etc/kubernetes/pki/etcd"
ETCDCTL = (
    "/opt/cpkit/etcd/current/etcdctl --endpoints https://127.0.0.1:2379 "
    f"--cacert {ETCD}/ca.crt --cert {ETCD}/healthcheck-client.crt --key {ETCD}/healthcheck-client.key"
)
# All files of a machine with mode, owner and content, without those that the system itself writes and without the
# empty ~/.ansible/tmp that Ansible creates on every machine.
LISTING = (
    "find / -xdev \\( -path /proc -o -path /sys -o -path /var/log -o -path /var/lib/systemd -o -path /var/cache \\) "
    "-prune -o \\( -type f -o -type d -o -type l \\) -printf '%p %y %m %u:%g %l\\n' "
    "| grep -vE '/[.]ansible(/tmp)? d ' | sort; "
    "find /etc /opt /usr/local -xdev -type f -exec md5sum {} + | sort; systemctl list-unit-files --no-pager"
)


@dataclass(frozen=True)
class DryRun:
    """A dry run on empty machines, and their files before and after it."""

    lab: Lab
    rc: int
    output: str
    before: dict[str, str]
    after: dict[str, str]


@pytest.fixture(scope="module")
def dry_run(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> DryRun:
    lab = make_lab(nodes=3, balancers=2)
    bare = Cluster(lab, tmp_path_factory.mktemp("none") / "kubeconfig")
    machines = (*bare.control_plane, *bare.balancers)
    before = bare.on_each(LISTING, machines)
    done = run_cpkit("bootstrap", "-i", lab.name, "--dry-run", "--diff", "--kubeconfig", str(bare.kubeconfig))
    assert not bare.kubeconfig.exists()
    return DryRun(lab, done.returncode, done.stdout + done.stderr, before, bare.on_each(LISTING, machines))


@pytest.fixture(scope="module")
def cluster(dry_run: DryRun, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(dry_run.lab, tmp_path_factory.mktemp("kubeconfig"))


@pytest.fixture(scope="module")
def namespace(cluster: Cluster) -> Iterator[str]:
    name = "bootstrap-test"
    cluster.kubectl("create", "namespace", name)
    cluster.kubectl("-n", name, "create", "secret", "generic", "encrypted", f"--from-literal=word={PLAINTEXT}")
    cluster.kubectl("-n", name, "create", "configmap", "readable", f"--from-literal=word={PLAINTEXT}")
    yield name
    cluster.kubectl("delete", "namespace", name, "--wait=false", "--ignore-not-found")


def test_a_dry_run_on_empty_machines_shows_the_changes_and_makes_none(dry_run: DryRun) -> None:
    assert dry_run.rc == 0, dry_run.output
    report = json.loads((dry_run.lab.runs("bootstrap")[0] / "report.json").read_text())
    assert report["dry_run"]
    assert report["changed"] > 0
    assert "+ExecStart=/opt/cpkit/etcd/current/etcd" in dry_run.output, "--diff shows the units"
    assert "PRIVATE KEY" not in dry_run.output
    for machine, files in dry_run.before.items():
        assert dry_run.after[machine].splitlines() == files.splitlines(), machine


def test_bootstrap_ends_with_a_healthy_cluster_and_prints_the_next_commands(cluster: Cluster) -> None:
    assert f"export KUBECONFIG={cluster.kubeconfig}" in cluster.output
    assert stat.S_IMODE(cluster.kubeconfig.stat().st_mode) == 0o600
    health = cluster.health()
    assert health.rc == HEALTHY, health.problems("fail", "unknown")
    assert (health.voters, health.report["etcd"]["fault_tolerance"]) == ((3, 3), 1)
    server = cluster.kubectl("config", "view", "-o", "jsonpath={.clusters[0].cluster.server}")
    assert server == f"https://{cluster.endpoint}:6443"


def test_objects_are_read_as_they_were_written(cluster: Cluster, namespace: str) -> None:
    assert cluster.kubectl("-n", namespace, "get", "configmap", "readable", "-o", "jsonpath={.data.word}") == PLAINTEXT
    stored = cluster.kubectl("-n", namespace, "get", "secret", "encrypted", "-o", "jsonpath={.data.word}")
    assert base64.b64decode(stored).decode() == PLAINTEXT
    assert cluster.kubectl("get", "namespace", namespace, "-o", "jsonpath={.status.phase}") == "Active"


def test_secrets_are_encrypted_in_etcd(cluster: Cluster, namespace: str) -> None:
    def raw(kind: str, name: str) -> dict[str, bytes]:
        line = f"{ETCDCTL} get /registry/{kind}/{namespace}/{name} --print-value-only | base64 -w0"
        return {node: base64.b64decode(output) for node, output in cluster.on_each(line).items()}

    for node, value in raw("secrets", "encrypted").items():
        assert value.startswith(b"k8s:enc:secretbox:v1:"), (node, value[:40])
        assert PLAINTEXT.encode() not in value
    for value in raw("configmaps", "readable").values():
        assert PLAINTEXT.encode() in value, "the same search finds what is not encrypted"


def test_a_service_account_token_has_the_rights_of_its_role(cluster: Cluster, namespace: str, tmp_path: Path) -> None:
    cluster.kubectl("-n", namespace, "create", "serviceaccount", "robot")
    config = json.loads(cluster.kubectl("config", "view", "--raw", "-o", "json"))
    config["users"][0]["user"] = {"token": cluster.kubectl("-n", namespace, "create", "token", "robot")}
    robot = tmp_path / "robot.json"
    robot.write_text(json.dumps(config))

    def ask(*words: str) -> str:
        return cluster.try_kubectl("-n", namespace, *words, kubeconfig=robot)[1]

    username = f"system:serviceaccount:{namespace}:robot"
    assert json.loads(ask("auth", "whoami", "-o", "json"))["status"]["userInfo"]["username"] == username
    assert ask("auth", "can-i", "get", "configmaps") == "no"
    grant = ("create", "rolebinding", "robot", "--clusterrole=view", f"--serviceaccount={namespace}:robot")
    cluster.kubectl("-n", namespace, *grant)
    wait_until(lambda: ask("auth", "can-i", "get", "configmaps") == "yes", 10)
    assert ask("get", "configmap", "readable", "-o", "jsonpath={.data.word}") == PLAINTEXT
    assert ask("auth", "can-i", "get", "secrets") == "no"


def test_the_controllers_and_the_scheduler_work(cluster: Cluster, namespace: str) -> None:
    cluster.kubectl("-n", namespace, "create", "deployment", "web", "--image=example.invalid/web", "--replicas=2")
    unschedulable = (
        "jsonpath={range .items[*]}{.metadata.ownerReferences[0].kind}="
        "{.status.conditions[?(@.type=='PodScheduled')].reason} {end}"
    )

    def pods() -> list[str]:
        return cluster.kubectl("-n", namespace, "get", "pods", "-l", "app=web", "-o", unschedulable).split()

    wait_until(lambda: pods() == ["ReplicaSet=Unschedulable"] * 2, 30, lambda: str(pods()))
    assert cluster.kubectl("-n", namespace, "get", "replicasets", "-o", "jsonpath={.items[*].spec.replicas}") == "2"


def test_owned_objects_are_garbage_collected(cluster: Cluster, namespace: str) -> None:
    cluster.kubectl("-n", namespace, "create", "configmap", "owner")
    uid = cluster.kubectl("-n", namespace, "get", "configmap", "owner", "-o", "jsonpath={.metadata.uid}")
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid}
    owned = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "owned", "ownerReferences": [owner]},
    }
    cluster.kubectl("-n", namespace, "create", "-f", "-", stdin=json.dumps(owned))
    cluster.kubectl("-n", namespace, "delete", "configmap", "owner")
    query = ("-n", namespace, "get", "configmap", "owned", "--ignore-not-found", "-o", "name")
    wait_until(lambda: not cluster.kubectl(*query), 30)


def test_anonymous_requests_may_only_read_health(cluster: Cluster) -> None:
    (ca_certificate,) = {*cluster.on_each("cat /etc/kubernetes/pki/ca.crt").values()}
    context = ssl.create_default_context(cadata=ca_certificate)

    def status(path: str) -> int:
        connection = HTTPSConnection(cluster.endpoint, 6443, timeout=5, context=context)
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        finally:
            connection.close()

    assert {path: status(path) for path in ("/readyz", "/livez", "/healthz")} == dict.fromkeys(
        ("/readyz", "/livez", "/healthz"), 200
    )
    for path in ("/api", "/version", "/metrics", "/openapi/v2", "/api/v1/secrets", "/readyz/etcd"):
        assert status(path) in {401, 403}, path


def test_the_administrators_rights_come_from_a_removable_binding(cluster: Cluster) -> None:
    groups = json.loads(cluster.kubectl("auth", "whoami", "-o", "json"))["status"]["userInfo"]["groups"]
    assert "kubeadm:cluster-admins" in groups
    assert "system:masters" not in groups
    files = cluster.on_each("find / -xdev -name 'super-admin*'", (*cluster.control_plane, *cluster.balancers))
    assert set(files.values()) == {""}


def test_health_reads_the_api_with_few_rights_of_its_own(cluster: Cluster) -> None:
    def may(*words: str) -> str:
        return cluster.try_kubectl("auth", "can-i", *words, "--as=cpkit-healthcheck-client")[1]

    assert (may("list", "nodes"), may("get", "leases", "--namespace=kube-system")) == ("yes", "yes")
    assert (may("list", "secrets"), may("delete", "nodes")) == ("no", "no")
    cluster.on_each("mv /etc/kubernetes/admin.conf /root")
    try:
        assert not [check for check, _ in cluster.health().problems("unknown") if check.startswith("kubelet.")]
    finally:
        cluster.on_each("mv /root/admin.conf /etc/kubernetes")


def test_nodes_follow_the_cis_benchmark(cluster: Cluster, namespace: str) -> None:
    permissions = "stat -c '%a %U:%G' /var/lib/etcd; find /etc/kubernetes /var/lib/etcd -name '*.key' ! -perm 600"
    assert set(cluster.on_each(permissions).values()) == {"700 etcd:etcd"}
    keys = "find /etc/kubernetes -name '*.key' | wc -l; find /etc/kubernetes -name '*.*conf*' ! -perm 600 | wc -l"
    assert {tuple(output.split()) for output in cluster.on_each(keys).values()} == {("16", "0")}
    for unit, wanted in {
        "kube-apiserver": {"--profiling=false", "--authorization-mode=Node,RBAC", "--tls-min-version=VersionTLS12"},
        "kube-controller-manager": {"--profiling=false", "--bind-address=127.0.0.1"},
        "kube-scheduler": {"--profiling=false", "--bind-address=127.0.0.1"},
        "etcd": {"--client-cert-auth=true", "--peer-client-cert-auth=true"},
    }.items():
        line = f"tr '\\0' '\\n' < /proc/$(systemctl show -p MainPID --value {unit})/cmdline"
        for node, words in cluster.on_each(line).items():
            assert wanted <= set(words.split()), (node, unit)
    assert set(cluster.on_each("ps -o user= -C etcd").values()) == {"etcd"}


def test_the_audit_log_records_who_created_a_secret_and_not_its_value(cluster: Cluster, namespace: str) -> None:
    encoded = base64.b64encode(PLAINTEXT.encode()).decode()
    created = f'"verb":"create".*"resource":"secrets","namespace":"{namespace}","name":"encrypted"'
    line = "grep -c '{}' /var/log/kubernetes/audit.log || true"
    outputs = cluster.on_each(f"{line.format(created)}; {line.format(PLAINTEXT)}; {line.format(encoded)}")
    counts = [tuple(map(int, words.split())) for words in outputs.values()]
    assert sum(count[0] for count in counts) == 1, "only the API server that handled the request logs it"
    assert [count[1:] for count in counts] == [(0, 0)] * 3
    assert set(cluster.on_each("stat -c %a /var/log/kubernetes/audit.log").values()) == {"600"}


def test_kubeadm_can_read_the_pki(cluster: Cluster) -> None:
    line = "/opt/cpkit/kubeadm/current/kubeadm certs check-expiration --cert-dir /etc/kubernetes/pki 2>&1"
    for node, output in cluster.on_each(line).items():
        rows = {row.split()[0]: row for row in output.splitlines() if row}
        for name in (
            *(
                "admin.conf",
                "apiserver",
                "apiserver-etcd-client",
                "apiserver-kubelet-client",
                "etcd-healthcheck-client",
            ),
            *("etcd-peer", "etcd-server", "front-proxy-client", "ca", "etcd-ca", "front-proxy-ca"),
        ):
            assert name in rows, (node, output)
            assert re.search(r"\d\d:\d\d UTC +\d+[dy] ", rows[name]), (node, rows[name])


def test_a_second_run_changes_nothing_even_with_the_inventory_in_reverse_order(
    cluster: Cluster, tmp_path: Path
) -> None:
    def reverse(mapping: dict) -> dict:
        return dict(reversed(list(mapping.items())))

    inventory = shutil.copytree(cluster.lab.inventory, tmp_path / cluster.lab.name)
    hosts = YAML().load(inventory / "hosts.yml")
    groups = hosts["all"]["children"]
    for group in groups.values():
        group["hosts"] = reverse(group["hosts"])
    hosts["all"]["children"] = reverse(groups)
    YAML().dump(hosts, inventory / "hosts.yml")
    starts = cluster.unit_starts()
    assert (
        cpkit_json("bootstrap", "-i", str(inventory), "--yes", "--kubeconfig", str(cluster.kubeconfig))["changed"] == 0
    )
    availability = cluster.lab.report("bootstrap")["availability"]
    assert availability["requests"] > availability["failed"] == 0
    assert cluster.unit_starts() == starts


def test_a_second_run_starts_and_enables_units_that_are_stopped_or_disabled(cluster: Cluster) -> None:
    cluster.lab.on("cp1", "systemctl stop kube-scheduler")
    cluster.lab.on("cp2", "systemctl disable kube-controller-manager")
    assert cluster.lab.json("bootstrap", "--yes", "--kubeconfig", str(cluster.kubeconfig))["changed"] == 2
    assert cluster.lab.on("cp1", "systemctl is-active kube-scheduler") == "active"
    assert cluster.lab.on("cp2", "systemctl is-enabled kube-controller-manager") == "enabled"


def test_a_second_run_reports_changed_settings_and_restarts_nothing(cluster: Cluster) -> None:
    starts, words = cluster.unit_starts(), ("bootstrap", "--yes", "--kubeconfig", str(cluster.kubeconfig))
    with with_variables(cluster.lab, etcd_quota_backend_bytes=4 << 30):
        error = cluster.lab.cpkit(*words, code=Exit.FAILED).stderr
    assert "/etc/systemd/system/etcd.service" in error
    assert "cpkit reconfigure" in error
    assert cluster.unit_starts() == starts


def first_run(cluster: Cluster) -> Path:
    """Return the directory of the run that created the cluster; the dry run came before it."""
    return cluster.lab.runs("bootstrap")[1]


def test_the_printed_ansible_command_works(cluster: Cluster, tmp_path: Path) -> None:
    command = json.loads((first_run(cluster) / "report.json").read_text())["command"]
    assert command in cluster.output
    programs = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["sh", "-c", command],
        cwd=tmp_path,
        env=os.environ | {"PATH": programs},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr
    sums = re.findall(r"^(\w+) +: ok=\d+ +changed=(\d+) +unreachable=(\d+) +failed=(\d+)", done.stdout, re.MULTILINE)
    assert sorted(sums) == [(name, "0", "0", "0") for name in (*cluster.control_plane, *cluster.balancers)]


def test_a_run_leaves_a_journal_and_a_report(cluster: Cluster) -> None:
    run = first_run(cluster)
    assert str(run) in cluster.output
    assert stat.S_IMODE(run.stat().st_mode) == 0o700
    journal = [json.loads(line) for line in (run / "run.jsonl").read_text().splitlines()]
    assert journal[0]["event"] == "begun"
    assert (journal[-1]["event"], journal[-1]["outcome"]) == ("ended", "done")
    assert "PLAY RECAP" in (run / "ansible.log").read_text()
    report = json.loads((run / "report.json").read_text())
    assert report["changed"] > 0
    assert set(report["hosts"]) == {*cluster.control_plane, *cluster.balancers}
    assert not [sums for sums in report["hosts"].values() if sums["failures"] or sums["unreachable"]]
    assert [step["outcome"] for step in report["steps"]] == ["done"] * len(report["steps"])


def test_no_secret_of_the_cluster_is_on_the_administrators_disk(cluster: Cluster) -> None:
    keys = "find /etc/kubernetes/pki -name '*.key' -exec sed -s -n 2p {} +"
    shown = f"{keys}; sed -n 's/^ *secret: *//p' /etc/kubernetes/encryption.yaml"
    needles = {word.encode() for output in cluster.on_each(shown).values() for word in output.split()}
    assert len(needles) > 10
    state = cluster.lab.cluster_state
    directories = (state, state_dir() / "labs" / cluster.lab.name, Path.home() / ".ansible", cluster.lab.inventory)
    files = [path for directory in directories for path in directory.rglob("*") if path.is_file()]
    assert any(path.name == "ansible.log" for path in files)
    for path in files:
        content = path.read_bytes()
        assert not [needle for needle in needles if needle in content], path
        assert b"PRIVATE KEY" not in content or state not in path.parents, path


def test_a_namespace_is_deleted_with_all_its_objects(cluster: Cluster, namespace: str) -> None:
    cluster.kubectl("delete", "namespace", namespace, "--wait=false")
    wait_until(lambda: not cluster.kubectl("get", "namespace", namespace, "--ignore-not-found", "-o", "name"), 60)
    leftovers = f"{ETCDCTL} get --prefix --keys-only /registry/ | grep -c /{namespace}/ || true"
    assert set(cluster.on_each(leftovers).values()) == {"0"}
