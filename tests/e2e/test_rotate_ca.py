"""Replace all CAs and the service-account key under load, resume killed rotations and roll back a failing node."""

import hashlib
import http.client
import json
import os
import signal
import ssl
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.operations.rotate_ca import split_certificates
from cpkit.paths import ansible_root
from cpkit.pki.authorities import SERVICE_ACCOUNT_PUBLIC, SHARED_FILES, Authorities
from cpkit.pki.ca_rotation import begin_ca_rotation
from cpkit.processes import secrets_descriptor
from cpkit.ssh import connect, read_files
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.load import load

pytestmark = pytest.mark.long(minutes=35)

PKI = "/etc/kubernetes/pki"
UNITS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet")
LEFTOVERS = "ls -d /var/lib/cpkit/rotation /var/lib/cpkit/previous* /run/cpkit/lock.json 2>/dev/null || true"
ALL = ("--ca", "all", "--service-account")


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(make_lab(nodes=3, balancers=1), tmp_path_factory.mktemp("kubeconfig"))


@pytest.fixture(scope="module")
def new_kubeconfig(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The path of a kubeconfig of the new CA."""
    return tmp_path_factory.mktemp("fresh") / "admin.conf"


@pytest.fixture(scope="module")
def before(cluster: Cluster) -> "InitialState":
    cluster.wait_until_healthy()
    cluster.kubectl("create", "serviceaccount", "holder")
    token = cluster.kubectl("create", "token", "holder", "--duration=2h")
    return InitialState(credentials(cluster), layout_digest(cluster), token, stop_counts(cluster))


class InitialState:
    """The cluster after its bootstrap."""

    def __init__(
        self, serials: dict[tuple[str, str], str], layout_digest: str, token: str, stop_counts: dict[str, list[int]]
    ):
        self.serials, self.layout_digest, self.token, self.stop_counts = serials, layout_digest, token, stop_counts


def listed(cluster: Cluster) -> dict[str, Any]:
    done = run_cpkit("certs", "-i", cluster.lab.name, "-o", "json")
    document: dict[str, Any] = json.loads(done.stdout)
    assert done.returncode == Exit.OK, [each for each in document["findings"] if each["level"] != "ok"]
    return document


def credentials(cluster: Cluster) -> dict[tuple[str, str], str]:
    """Return the fingerprint of each (node, certificate), of a bundle its first, and of the service-account key."""
    found = listed(cluster)["credentials"]
    wanted = [each for each in found if each["kind"] != "memory" and not each["name"].startswith("encryption")]
    return {(each["node"], each["name"]): each["fingerprint"] for each in reversed(wanted)}


def layout_digest(cluster: Cluster) -> str:
    """Return a digest of what no rotation may change: files, modes, owners, and names in certificates."""
    files = cluster.on_each(
        "find /etc/kubernetes /var/lib/cpkit /etc/systemd/system -type f -printf '%p %m %u\\n' | sort"
    )
    certificates = sorted(
        (each["node"], each["name"], each["subject"], each["issuer"], sorted(each["sans"]), each["path"])
        for each in listed(cluster)["credentials"]
        if each["kind"] != "memory"
    )
    return hashlib.sha256(json.dumps([files, certificates], sort_keys=True).encode()).hexdigest()


def stop_counts(cluster: Cluster) -> dict[str, list[int]]:
    """Return how often each unit of each node was stopped, in the order of UNITS."""
    counts = cluster.on_each("; ".join(f"journalctl -u {unit} -o cat | grep -c '^Stopping ' || true" for unit in UNITS))
    return {node: [int(line) for line in output.splitlines()] for node, output in counts.items()}


def rotate(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    return run_cpkit("rotate-certs", "-i", cluster.lab.name, "--yes", *words, timeout=TIMEOUT)


def newest_run(cluster: Cluster) -> Path:
    """Return the run directory of the last CA rotation; before the first, the directory of the cluster."""
    return [cluster.lab.cluster_state, *cluster.lab.runs("rotate-authorities")][-1]


def report(cluster: Cluster) -> dict[str, Any]:
    loaded: dict[str, Any] = json.loads((newest_run(cluster) / "report.json").read_text())
    return loaded


def status(cluster: Cluster, node: str, *, token: str = "", pair: Path | None = None) -> int:
    """Return the status with which a node's API server answers a token or a client certificate."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # other requests verify the server
    if pair:
        context.load_cert_chain(pair)
    connection = http.client.HTTPSConnection(cluster.lab.address(node), 6443, timeout=10, context=context)
    connection.request("GET", "/version", headers={"Authorization": f"Bearer {token}"} if token else {})
    return connection.getresponse().status


def published_cas(cluster: Cluster) -> list[frozenset[str]]:
    """Return the client CAs and front-proxy CAs that aggregated API servers read from a ConfigMap."""
    found = cluster.kubectl("get", "configmap", "extension-apiserver-authentication", "-n", "kube-system", "-o", "json")
    data = json.loads(found)["data"]
    return [split_certificates(data[name]) for name in ("client-ca-file", "requestheader-client-ca-file")]


def installed_cas(cluster: Cluster) -> list[frozenset[str]]:
    """Return the same CAs from the files of the first node."""
    return [split_certificates(cluster.lab.on("cp1", f"cat {PKI}/{name}.crt")) for name in ("ca", "front-proxy-ca")]


def test_tokens_of_the_old_key_are_valid_until_no_pod_has_one(make_lab: LabFactory, tmp_path: Path) -> None:
    cluster = bootstrap(make_lab(nodes=1, balancers=0), tmp_path)  # its DNS runs in a Pod, with a token for an hour
    token = cluster.kubectl("create", "token", "default")
    for again in (False, True):
        done = rotate(cluster, "--service-account")
        assert done.returncode == 0, done.stderr
        assert status(cluster, "cp1", token=token) == 200, f"a token like those in Pods; {again=}"
        assert "until Nodes and Pods have had 1 h" in done.stderr
        assert "Then continue, not before 20" in done.stdout
    done = rotate(cluster, "--service-account", "--distrust-now")
    assert (done.returncode, status(cluster, "cp1", token=token)) == (0, 401), done.stderr


def test_clients_with_only_the_old_ca_keep_working_until_distrust(
    cluster: Cluster, before: InitialState, new_kubeconfig: Path
) -> None:
    with load(cluster.kubeconfig) as clients:
        done = rotate(cluster, *ALL, "--kubeconfig", str(new_kubeconfig))
    print(f"trust and issue {report(cluster)['seconds']:.1f} s; {clients}; {clients.errors[:9]}")  # noqa: T201 - a measurement
    assert done.returncode == 0, done.stderr
    assert not clients.failures
    assert clients.rate >= 50
    assert not clients.too_slow()
    assert "until Nodes and Pods have had 1 h" in done.stderr
    assert "Then continue, not before 20" in done.stdout
    assert f"cpkit rotate-certs -i {cluster.lab.name} --ca all --service-account" in done.stdout
    assert "kubernetes-admin from" in done.stdout, "the clients of this test still use the old CA's certificate"
    now = credentials(cluster)
    assert all(now[name] != old for name, old in before.serials.items()), "all certificates, CAs and keys are new"
    assert report(cluster)["availability"]["failed"] == 0
    for node in cluster.control_plane:
        assert status(cluster, node, token=before.token) == 200
        assert status(cluster, node, pair=cluster.kubeconfig.with_suffix(".pem")) == 200
    assert cluster.try_kubectl("get", "--raw=/version", kubeconfig=new_kubeconfig)[0] == 0
    other = rotate(cluster, "--ca", "etcd")
    assert (other.returncode, "--ca all --service-account" in other.stderr) == (Exit.REFUSED, True)


def test_after_distrust_the_old_credentials_are_refused_and_no_request_fails(
    cluster: Cluster, before: InitialState, new_kubeconfig: Path
) -> None:
    during = cluster.kubectl("create", "token", "holder", "--duration=2h")
    with load(new_kubeconfig) as clients:
        done = rotate(cluster, *ALL, "--distrust-now")
    print(f"distrust {report(cluster)['seconds']:.1f} s; {clients}; {clients.errors[:9]}")  # noqa: T201 - a measurement
    assert done.returncode == 0, done.stderr
    assert not clients.failures
    assert not clients.too_slow()
    assert report(cluster)["availability"]["failed"] == 0
    for node in cluster.control_plane:
        assert status(cluster, node, token=before.token) == 401
        assert status(cluster, node, token=during) == 200
        assert status(cluster, node, pair=cluster.kubeconfig.with_suffix(".pem")) == 401
        assert status(cluster, node, pair=new_kubeconfig.with_suffix(".pem")) == 200
    cluster.kubeconfig.write_text(new_kubeconfig.read_text())
    assert published_cas(cluster) == installed_cas(cluster)
    cluster.wait_until_healthy()
    assert layout_digest(cluster) == before.layout_digest
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}
    for node, counts in stop_counts(cluster).items():
        stopped = [now - previous for now, previous in zip(counts, before.stop_counts[node], strict=True)]
        assert all(number <= 3 for number in stopped), f"{node}: {dict(zip(UNITS, stopped, strict=True))}"
    again = run_cpkit("bootstrap", "-i", cluster.lab.name, "--yes", "--kubeconfig", str(new_kubeconfig))
    assert (again.returncode, " 0 changes" in again.stdout) == (0, True), again.stdout + again.stderr


# Interrupted runs.


def rotate_and_kill(cluster: Cluster, reached: Callable[[list[dict[str, Any]]], bool], *words: str) -> Path:
    """Start a rotation, kill it when its journal fulfils a condition, and return its run directory."""
    runs = newest_run(cluster)

    def events() -> list[dict[str, Any]]:
        path = newest_run(cluster)
        if path == runs or not (path / "run.jsonl").exists():
            return []
        lines = (path / "run.jsonl").read_text().splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.endswith("\n")]

    command = [sys.executable, "-m", "cpkit", "rotate-certs", "-i", cluster.lab.name, *words, "--yes"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        wait_until(lambda: reached(events()) or process.poll() is not None, TIMEOUT)
        process.send_signal(signal.SIGKILL)
    assert process.returncode == -signal.SIGKILL
    return newest_run(cluster)


def on_node(stage: str, task: str, number: int = 1) -> Callable[[list[dict[str, Any]]], bool]:
    """Return a condition: a task has started on the n-th node of a stage."""

    def reached(events: list[dict[str, Any]]) -> bool:
        starts = [index for index, each in enumerate(events) if str(each.get("step", "")).startswith(f"{stage} on cp")]
        node_starts = [index for index in starts if events[index]["event"] == "started"]
        return len(node_starts) >= number and any(
            each["event"] == "task" and each["name"] == task for each in events[node_starts[number - 1] :]
        )

    return reached


def in_step(step: str) -> Callable[[list[dict[str, Any]]], bool]:
    """Return a condition: a step has started."""
    return lambda events: any((each["event"], each.get("step")) == ("started", step) for each in events)


INSTALL, RESTART = (
    "Install the CAs, the certificates that they issue and the bundles that trust them",
    "Restart the services that read them only at start",
)
WAIT, CLEAN_UP = "Wait until the node is healthy", "Remove the files that were replaced"
STAGES = ("Trust old and new", "Issue with the new", "Distrust the old")


def check_resumed(
    cluster: Cluster, before: InitialState, words: tuple[str, ...], changes: set[str], previous: Any, runs: list[Path]
) -> None:
    """Finish a rotation that was killed in these runs, and check that it ends like an uninterrupted one."""
    done = rotate(cluster, *words)
    assert done.returncode == 0, done.stderr
    assert "resuming the replacement of" in done.stderr
    created = {json.dumps(new) for run in runs for new in targets(run)}
    assert created == {json.dumps(report(cluster)["authorities"])}, "new CAs are created only once"
    now = credentials(cluster)
    assert {name for (node, name), fingerprint in now.items() if fingerprint != previous[node, name]} == changes
    assert layout_digest(cluster) == before.layout_digest
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}
    cluster.wait_until_healthy()


def targets(run: Path) -> list[dict[str, str]]:
    """Return the new CAs of a run."""
    events = [json.loads(line) for line in (run / "run.jsonl").read_text().splitlines()]
    return [each["new"] for each in events if each["event"] == "target" and "new" in each]


def test_a_rotation_killed_in_each_pass_ends_like_an_uninterrupted_one(cluster: Cluster, before: InitialState) -> None:
    cluster.wait_until_healthy()
    words, previous = ("--ca", "front-proxy"), credentials(cluster)
    moments = zip(STAGES, (WAIT, INSTALL, CLEAN_UP), strict=True)
    runs = [rotate_and_kill(cluster, on_node(stage, task, 2), *words) for stage, task in moments]
    check_resumed(cluster, before, words, {"front-proxy-ca", "front-proxy-client"}, previous, runs)


def test_a_rotation_killed_at_every_step_ends_like_an_uninterrupted_one(cluster: Cluster, before: InitialState) -> None:
    cluster.wait_until_healthy()
    words, previous = ("--ca", "front-proxy", "--service-account", "--distrust-now"), credentials(cluster)
    # No node may have a new file yet, and then the next run starts from the beginning.
    rotate_and_kill(cluster, on_node(STAGES[0], INSTALL), *words)
    runs = [
        rotate_and_kill(cluster, reached, *words)
        for stage in STAGES
        for reached in (
            *(on_node(stage, task) for task in (INSTALL, RESTART, WAIT, CLEAN_UP)[stage == STAGES[0] :]),
            in_step(f"{stage}: verify with handshakes"),
        )
    ]
    runs.append(rotate_and_kill(cluster, in_step("Remove the old CAs"), *words))
    check_resumed(cluster, before, words, {"front-proxy-ca", "front-proxy-client", "sa.key"}, previous, runs)


def test_a_node_that_does_not_come_back_is_rolled_back_and_the_run_stops(cluster: Cluster) -> None:
    spec = load_inventory(cluster.lab.inventory)
    with connect(spec.control_plane[0]) as connection:
        paths = [*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC]
        contents = {path: data.decode() for path, data in read_files(connection, paths, timeout=10).items()}
    rotation = begin_ca_rotation(
        Authorities.from_files(contents), ("front_proxy",), key_type="ecdsa-p256", ca_days=3650
    )
    files = f"cd {PKI} && sha256sum *.crt *.key etcd/*.crt etcd/*.key sa.pub ../admin.conf"
    previous = cluster.on_each(files)
    words = ["ansible-playbook", "-i", str(spec.inventory)]
    words += [str(ansible_root() / "playbooks/rotate_ca.yml")]
    environment = os.environ | {
        "ANSIBLE_CONFIG": str(ansible_root() / "playbooks/ansible.cfg"),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    cluster.lab.on("cp1", "systemctl kill -s STOP kube-scheduler")
    try:
        with secrets_descriptor(rotation.files("issue")) as descriptor:
            variables = {"ca_rotation_descriptor": descriptor, "ca_rotation_stage": "issue", "ca_rotation_restart": []}
            done = subprocess.run(
                [*words, "--extra-vars", json.dumps({**variables, "rollout_wait": 3, "gate_asked": True})],
                env=environment, pass_fds=(descriptor,), capture_output=True, text=True, timeout=TIMEOUT, check=False,
            )  # fmt: skip
    finally:
        cluster.lab.on("cp1", "systemctl kill -s CONT kube-scheduler")
    assert done.returncode != 0
    assert cluster.on_each(files) == previous, "cp1 has its files back, and cp2 and cp3 were not touched"
    cluster.on_each("rm -rf /var/lib/cpkit/rotation")
    assert run_cpkit("unlock", "-i", cluster.lab.name, "--yes").returncode == 0
    cluster.wait_until_healthy()
