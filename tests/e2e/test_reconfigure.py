"""Change flags and settings of a cluster under load, roll back a failing node and revert manual changes."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest

from cpkit.errors import Exit
from tests.e2e.cluster import HEALTHY, Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.load import load

pytestmark = pytest.mark.long(minutes=44)
SAN = "api.reconfigured.example.org"
CHANGED = f"""
kube_apiserver_extra_args: {{max-requests-inflight: "500"}}
etcd_extra_args: {{snapshot-count: "20000"}}
load_balancer_algorithm: leastconn
cluster_extra_sans: [{SAN}]
cluster_feature_gates: {{ContextualLogging: false}}
kube_apiserver_audit_policy: |
  apiVersion: audit.k8s.io/v1
  kind: Policy
  rules: [{{level: Metadata}}]
"""
# The default policy omits these: the scheduler renews its lease every two seconds.
LEASES = 'grep -c \'leases/kube-scheduler.*"username":"system:kube-scheduler"\' /var/log/kubernetes/audit.log || true'
ORDER = [
    "Renew certificates",
    "Reload balancer",
    "Reconfigure etcd",
    "Reconfigure kube-apiserver",
    "Reconfigure the controllers",
    "Reconfigure kubelet",
]
# The kubelet and kube-proxy read their feature gates from files.
GATES = "cat /var/lib/kubelet/config.yaml; echo ---; cat /etc/kubernetes/kube-proxy.yaml"
DRIFT = Exit.DIFFERENT


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(make_lab(nodes=3, balancers=2), tmp_path_factory.mktemp("kubeconfig"))


def variables(cluster: Cluster) -> Path:
    return cluster.lab.inventory / "group_vars" / "all.yml"


def plan(cluster: Cluster, *words: str) -> tuple[int, dict[str, Any]]:
    done = run_cpkit("plan", "-i", cluster.lab.name, "-o", "json", *words)
    assert done.returncode in {Exit.OK, DRIFT}, done.stdout + done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return done.returncode, found


def reconfigure(cluster: Cluster, *words: str) -> CompletedProcess[str]:
    return run_cpkit("reconfigure", "-i", cluster.lab.name, "--yes", *words, timeout=TIMEOUT)


def report(cluster: Cluster) -> dict[str, Any]:
    """Return the report of the newest run."""
    found: dict[str, Any] = json.loads((newest_run(cluster) / "report.json").read_text())
    return found


def journal(cluster: Cluster) -> str:
    """Return what the newest run has written to its journal so far."""
    path = newest_run(cluster) / "run.jsonl"
    return path.read_text() if path.exists() else ""


def newest_run(cluster: Cluster) -> Path:
    """Return the directory of the newest run."""
    return cluster.lab.runs("reconfigure")[-1]


@contextmanager
def with_setting(cluster: Cluster, line: str) -> Iterator[None]:
    """Add a line to the inventory's variables while the body runs."""
    original = variables(cluster).read_text()
    variables(cluster).write_text(f"{original}{line}\n")
    try:
        yield
    finally:
        variables(cluster).write_text(original)


def names_served(cluster: Cluster) -> dict[str, str]:
    client = "openssl s_client -connect 127.0.0.1:6443 </dev/null 2>/dev/null"
    return cluster.on_each(f"{client} | openssl x509 -noout -ext subjectAltName")


def flags_of(cluster: Cluster, program: str) -> dict[str, str]:
    """Return the command line of a program on each node."""
    return cluster.on_each(f"tr '\\0' ' ' < /proc/$(pidof {program})/cmdline")


def starts(cluster: Cluster) -> dict[tuple[str, str], str]:
    """Return when the process of each (node, unit) was started."""
    found = {}
    for node, output in cluster.unit_starts().items():
        for block in output.split("\n\n"):
            unit = dict(line.split("=", 1) for line in block.splitlines())
            found[node, unit["Id"].removesuffix(".service")] = block
    return found


def test_changed_settings_are_planned_and_applied_without_a_failed_request(cluster: Cluster) -> None:
    assert plan(cluster)[0] == Exit.OK, "a new cluster matches its inventory"
    leader = str(cluster.health().report["etcd"]["leader"])
    assert set(cluster.on_each(LEASES).values()) == {"0"}
    variables(cluster).write_text(variables(cluster).read_text() + CHANGED)

    code, found = plan(cluster)
    nodes = ["cp1", "cp2", "cp3"]
    assert code == DRIFT
    assert {(each["component"], each["action"]) for each in found["changes"]} == {
        ("leaves", "renew"),
        ("haproxy", "reload"),
        ("etcd", "restart"),
        ("kube-apiserver", "restart"),
        ("kube-controller-manager", "restart"),
        ("kube-scheduler", "restart"),
        ("kubelet", "restart"),
        ("kube-proxy", "restart"),
    }
    assert [sorted(each["nodes"]) for each in found["rounds"]] == [nodes, ["lb1", "lb2"], nodes, nodes, nodes, nodes]
    servers = [each for each in found["rounds"] if each["name"] not in {"Reload balancer", "Reconfigure kubelet"}]
    assert [each["nodes"][-1] for each in servers] == [leader] * 4
    output = json.dumps(found["changes"])
    wanted = ("max-requests-inflight=500", "snapshot-count=20000", "leastconn", "apiserver", "ContextualLogging=false")
    assert all(each in output for each in wanted)

    before = starts(cluster)
    with load(cluster.kubeconfig) as clients:
        done = reconfigure(cluster)
    assert done.returncode == Exit.OK, done.stdout + done.stderr
    assert not clients.errors, (str(clients), clients.errors[:5])
    assert not clients.lost_writes()
    assert clients.rate >= 50, clients
    availability = report(cluster)["availability"]
    assert availability["failed"] == 0
    assert availability["longest_gap"] < 1
    assert all("--max-requests-inflight=500" in output for output in flags_of(cluster, "kube-apiserver").values())
    assert all("--snapshot-count=20000" in output for output in flags_of(cluster, "etcd").values())
    assert all(SAN in output for output in names_served(cluster).values())
    for program in ("kube-apiserver", "kube-controller-manager", "kube-scheduler"):
        assert all(
            "--feature-gates=ContextualLogging=false" in output for output in flags_of(cluster, program).values()
        )
    assert all(output.count("ContextualLogging: false") == 2 for output in cluster.on_each(GATES).values())
    wait_until(lambda: any(count != "0" for count in cluster.on_each(LEASES).values()), 30)
    restarted = {unit for unit, began in starts(cluster).items() if before[unit] != began}
    same = {"containerd"}  # flannel starts again with the kubelet
    assert restarted == {(node, unit) for node, unit in before if node in nodes and unit not in same}, "and no balancer"
    node_steps = [step["step"] for step in report(cluster)["steps"] if " on " in step["step"]]
    assert len(node_steps) == 5 * 3 + 2
    assert [step.rpartition(" on ")[0] for step in node_steps] == sorted(
        (step.rpartition(" on ")[0] for step in node_steps), key=ORDER.index
    )
    assert cluster.wait_until_healthy().rc == HEALTHY


def test_a_second_run_changes_nothing(cluster: Cluster) -> None:
    before = starts(cluster)
    done = reconfigure(cluster, "-o", "json")
    assert done.returncode == Exit.OK, done.stdout + done.stderr
    last = json.loads(done.stdout.splitlines()[-1])
    assert (last["changed"], last["turns"]) == (0, [])
    assert starts(cluster) == before


def test_settings_that_cannot_change_in_place_are_refused_in_advance(cluster: Cluster) -> None:
    before = starts(cluster)
    for line, reason in (
        ("cluster_service_cidr: 10.99.0.0/16", "not changed in place"),
        ('kube_scheduler_extra_args: {no-such-flag: "yes"}', "rejects the inventory's flags"),
    ):
        with with_setting(cluster, line):
            done = reconfigure(cluster)
        assert done.returncode == Exit.REFUSED, done.stdout + done.stderr
        assert reason in done.stderr
    assert starts(cluster) == before


def test_a_node_that_does_not_come_up_is_rolled_back_and_the_run_stops(cluster: Cluster) -> None:
    original = variables(cluster).read_text()
    files = cluster.on_each("sha256sum /etc/systemd/system/kube-apiserver.service")
    bad = original.replace('max-requests-inflight: "500"', 'max-requests-inflight: "-5"')
    variables(cluster).write_text(bad)
    try:
        with load(cluster.kubeconfig) as clients:
            done = reconfigure(cluster)
    finally:
        variables(cluster).write_text(original)
    assert done.returncode == Exit.FAILED, done.stdout + done.stderr
    assert "failed, and the node was rolled back" in done.stderr
    assert "max-requests-inflight" in done.stderr, "the error has the API server's own message"
    node_steps = [step for step in report(cluster)["steps"] if " on " in step["step"]]
    assert [step["outcome"] for step in node_steps] == ["failed"], "no second node was touched"
    assert not clients.errors, (str(clients), clients.errors[:5])
    assert cluster.on_each("sha256sum /etc/systemd/system/kube-apiserver.service") == files
    assert cluster.wait_until_healthy().rc == HEALTHY
    assert plan(cluster)[0] == Exit.OK


def test_manual_changes_are_found_and_reverted(cluster: Cluster) -> None:
    unit, haproxy = "/etc/systemd/system/kube-scheduler.service", "/etc/haproxy/haproxy.cfg"
    # The process keeps the flag although its file is correct again. Nothing else is changed.
    edit = f"cp -a {unit} /root/kept && sed -i 's/--leader-elect=true/--leader-elect=true --v=4/' {unit}"
    again = "systemctl daemon-reload && systemctl restart kube-scheduler"
    cluster.lab.on("cp2", f"{edit} && {again} && cp -a /root/kept {unit} && systemctl daemon-reload")
    cluster.lab.on("lb1", f"sed -i 's/balance leastconn/balance source/' {haproxy} && systemctl reload haproxy")
    before = starts(cluster)

    code, found = plan(cluster)
    assert code == DRIFT
    changes = {(each["node"], each["component"], each["action"]) for each in found["changes"]}
    assert changes == {("cp2", "kube-scheduler", "restart"), ("lb1", "haproxy", "reload")}
    assert "--v" in json.dumps(found["changes"])
    done = reconfigure(cluster)
    assert done.returncode == Exit.OK, done.stdout + done.stderr
    assert "--v=4" not in flags_of(cluster, "kube-scheduler")["cp2"]
    assert "balance leastconn" in cluster.lab.on("lb1", f"cat {haproxy}")
    assert {unit for unit, began in starts(cluster).items() if before[unit] != began} == {("cp2", "kube-scheduler")}
    assert plan(cluster)[0] == Exit.OK
    assert cluster.wait_until_healthy().rc == HEALTHY


def test_only_limits_a_run_to_one_node_and_ctrl_c_stops_after_the_current_one(cluster: Cluster) -> None:
    def changed() -> set[str]:
        return {node for node, output in flags_of(cluster, "kube-scheduler").items() if "--v=3" in output}

    with with_setting(cluster, 'kube_scheduler_extra_args: {v: "3"}'):
        done = reconfigure(cluster, "--only", "cp2")
        assert done.returncode == Exit.OK, done.stdout + done.stderr
        assert "Left for another run: cp1, cp3" in done.stdout
        assert changed() == {"cp2"}

        earlier = newest_run(cluster)
        words = [sys.executable, "-m", "cpkit", "reconfigure", "-i", cluster.lab.name, "--yes"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            wait_until(lambda: newest_run(cluster) != earlier and "controllers on" in journal(cluster), 60)
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=TIMEOUT)
        assert process.returncode == Exit.INTERRUPTED, out + err
        assert "Run the same command again" in err
        assert len(changed()) == 2, "the current node was finished, and no other was started"

        done = reconfigure(cluster)
        assert done.returncode == Exit.OK, done.stdout + done.stderr
        assert changed() == {"cp1", "cp2", "cp3"}
        assert len([step for step in report(cluster)["steps"] if " on " in step["step"]]) == 1
    assert reconfigure(cluster).returncode == Exit.OK
    assert changed() == set()


def test_a_load_balancer_that_does_not_serve_is_rolled_back_and_the_other_not_touched(cluster: Cluster) -> None:
    balancers = ["lb1", "lb2"]
    files = cluster.on_each("sha256sum /etc/haproxy/haproxy.cfg /etc/keepalived/keepalived.conf", balancers)
    began = cluster.on_each("systemctl show keepalived haproxy -p ExecMainStartTimestamp", ["lb2"])
    with with_setting(cluster, "load_balancer_interface: eth9"):
        done = reconfigure(cluster)
    assert done.returncode == Exit.FAILED, done.stdout + done.stderr
    assert "HAProxy or keepalived failed, and the node was rolled back" in done.stderr
    assert cluster.on_each("sha256sum /etc/haproxy/haproxy.cfg /etc/keepalived/keepalived.conf", balancers) == files
    assert cluster.on_each("systemctl show keepalived haproxy -p ExecMainStartTimestamp", ["lb2"]) == began
    assert cluster.wait_until_healthy().rc == HEALTHY
    assert plan(cluster)[0] == Exit.OK


# What a mirror that answers for docker.io has: the pause image of the nodes, under another name.
REGISTRY = """
import http.server, json, os, pathlib, shutil, subprocess
root = pathlib.Path("/run/registry/v2/library/probe")
shutil.rmtree("/run/registry", ignore_errors=True)
(root / "manifests").mkdir(parents=True)
(root / "blobs").mkdir()
(archive,) = pathlib.Path("/opt/cpkit/pause").glob("*/pause.tar")
subprocess.run(["tar", "--extract", "--file", archive, "--directory", "/run/registry"], check=True)
for blob in pathlib.Path("/run/registry/blobs/sha256").iterdir():
    blob.rename(root / "blobs" / f"sha256:{blob.name}")
(image,) = json.loads(pathlib.Path("/run/registry/index.json").read_text())["manifests"]
for name in (image["digest"], "1"):
    shutil.copy(root / "blobs" / image["digest"], root / "manifests" / name)
class Registry(http.server.SimpleHTTPRequestHandler):
    def guess_type(self, path):
        return image["mediaType"] if "/manifests/" in path else "application/octet-stream"
os.chdir("/run/registry")
http.server.HTTPServer(("", 5000), Registry).serve_forever()
"""


def test_images_are_pulled_from_the_mirror_of_their_registry(cluster: Cluster) -> None:
    cluster.on_each(f"systemd-run --unit=registry python3 -c '{REGISTRY}'", ["cp1"])
    mirrors = f"containerd_registry_mirrors: {{docker.io: 'http://{cluster.lab.address('cp1')}:5000'}}"
    with with_setting(cluster, mirrors):
        done = reconfigure(cluster)
        assert done.returncode == Exit.OK, done.stdout + done.stderr
        anywhere = '--overrides={"spec": {"tolerations": [{"operator": "Exists"}]}}'
        cluster.kubectl("run", "probe", "--image=probe:1", "--image-pull-policy=Always", anywhere)
        cluster.kubectl("wait", "pod", "probe", "--for=condition=Ready", "--timeout=50s")
