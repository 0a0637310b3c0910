"""List and renew certificates under load without a restart, replace wrong ones, roll back, resume and recover."""

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from cpkit.change.leaves import node_identity
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.paths import ansible_root
from cpkit.pki.authorities import SHARED_FILES, Authorities, new_authorities
from cpkit.pki.certificates import certificate_to_pem, issue, key_to_pem, new_key
from cpkit.pki.leaves import LEAF_NAMES, leaves_of
from cpkit.snapshot.collect import collect
from cpkit.ssh import connect, read_files
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit
from tests.e2e.load import load

pytestmark = pytest.mark.long(minutes=18)

PKI = "/etc/kubernetes/pki"
PREVIOUS = "/var/lib/cpkit/previous"
LEAF_FILES = f"cd {PKI} && sha256sum *.crt *.key etcd/*.crt etcd/*.key ../admin.conf"


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return bootstrap(make_lab(nodes=3, balancers=1), tmp_path_factory.mktemp("kubeconfig"))


def run_certs(cluster: Cluster) -> tuple[int, dict[str, Any]]:
    done = run_cpkit("certs", "-i", cluster.lab.name, "-o", "json")
    return done.returncode, json.loads(done.stdout)


def credentials(cluster: Cluster) -> dict[tuple[str, str], dict[str, Any]]:
    return {(each["node"], each["name"]): each for each in run_certs(cluster)[1]["credentials"]}


def serials(cluster: Cluster) -> dict[tuple[str, str], str]:
    return {place: each["serial"] for place, each in credentials(cluster).items() if place[1] in LEAF_NAMES}


def rotate(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    return run_cpkit("rotate-certs", "-i", cluster.lab.name, "--yes", *words, timeout=TIMEOUT)


def report(cluster: Cluster) -> dict[str, Any]:
    loaded: dict[str, Any] = json.loads(newest_file(cluster, "report.json").read_text())
    return loaded


def newest_file(cluster: Cluster, name: str) -> Path:
    """Return a file of the newest run that has it."""
    return [path for run in cluster.lab.runs("rotate-certs") if (path := run / name).exists()][-1]


def test_every_certificate_of_a_new_cluster_is_in_use(cluster: Cluster) -> None:
    code, document = run_certs(cluster)
    assert code == Exit.OK, [each for each in document["findings"] if each["level"] != "ok"]
    found = {(each["node"], each["name"]): each for each in document["credentials"]}
    assert {name for node, name in found if node == "cp2"} >= {
        *LEAF_NAMES,
        "ca",
        "etcd/ca",
        "front-proxy-ca",
        "loopback",
    }
    assert found["lb1", "balancer CA"]["fingerprint"] == found["cp1", "ca"]["fingerprint"]
    served = {
        "etcd/server": "2379",
        "etcd/peer": "2380",
        "apiserver": "6443",
        "scheduler": "10259",
        "kubelet": "10250",
    }
    for name, port in served.items():
        assert (found["cp1", name]["ports"], found["cp1", name]["served"]) == ([port], "yes")
    assert {each["accepted"] for each in found.values() if each["kind"] in {"leaf", "kubeconfig"}} == {"yes", ""}


def test_all_certificates_are_renewed_under_load_without_a_failed_request_or_restart(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    before, started = serials(cluster), cluster.unit_starts()
    assert len(before) == 3 * len(LEAF_NAMES)
    with load(cluster.kubeconfig) as clients:
        done = rotate(cluster, "--all")
    print(f"rotation {report(cluster)['seconds']:.1f} s; {clients}")  # noqa: T201 - a measurement
    assert done.returncode == 0, done.stderr
    assert clients.errors == []
    assert not clients.too_slow()
    assert clients.watches_closed == 0
    assert clients.rate >= 50
    assert cluster.unit_starts() == started
    after = credentials(cluster)
    assert all(after[place]["serial"] != serial for place, serial in before.items())
    assert {each["level"] for each in after.values()} == {"ok"}
    result = report(cluster)
    assert result["availability"]["failed"] == 0
    page = newest_file(cluster, "report.html").read_text()
    for node in cluster.control_plane:
        assert f">{node}</text>" in page
        assert result["availability"]["nodes"][node]["failed"] == 0
    assert f">0 of {result['availability']['requests']}</b>" in page
    assert {(each["node"], each["leaf"]): each["old"] for each in result["renewed"]} == before
    assert all(after[each["node"], each["leaf"]]["serial"] == each["new"] for each in result["renewed"])
    assert set(cluster.on_each(f"ls -d {PREVIOUS} /run/cpkit/lock.json 2>/dev/null || true").values()) == {""}


def test_a_second_rotation_has_nothing_to_renew(cluster: Cluster) -> None:
    before = cluster.on_each(LEAF_FILES)
    done = rotate(cluster)
    assert (done.returncode, "no certificates need renewal" in done.stdout) == (0, True), done.stdout
    assert cluster.on_each(LEAF_FILES) == before


def test_the_old_kubeconfig_still_works_and_a_new_one_is_written_on_request(cluster: Cluster, tmp_path: Path) -> None:
    fresh = tmp_path / "fresh.conf"
    assert rotate(cluster, "--kubeconfig", str(fresh)).returncode == 0
    assert fresh.read_text() != cluster.kubeconfig.read_text()
    for kubeconfig in (cluster.kubeconfig, fresh):
        assert cluster.try_kubectl("get", "--raw=/version", kubeconfig=kubeconfig)[0] == 0


def test_a_new_name_renews_only_the_api_servers_certificates(cluster: Cluster) -> None:
    file = cluster.lab.inventory / "group_vars" / "all.yml"
    yaml = YAML()
    body = yaml.load(file)
    body["cluster_extra_sans"] = ["new.example.org"]
    yaml.dump(body, file)
    before = serials(cluster)
    dry = rotate(cluster, "--dry-run")
    assert dry.stdout.count("apiserver: does not name new.example.org") == 3
    assert serials(cluster) == before
    done = rotate(cluster)
    assert done.returncode == 0, done.stderr
    after = serials(cluster)
    assert {name for (node, name), serial in after.items() if serial != before[node, name]} == {"apiserver"}
    authority = cluster.on_each(f"cat {PKI}/ca.crt")["cp1"]
    context = ssl.create_default_context(cadata=authority)
    for node in load_inventory(cluster.lab.inventory).control_plane:
        with socket.create_connection((node.address, 6443), 5) as plain:
            context.wrap_socket(plain, server_hostname="new.example.org").close()


# Wrong files on one node.


def read_authorities(cluster: Cluster) -> Authorities:
    node = load_inventory(cluster.lab.inventory).control_plane[0]
    with connect(node) as connection:
        held = read_files(connection, SHARED_FILES, timeout=10)
    return Authorities.from_files({path: data.decode() for path, data in held.items()})


def other_key(_cluster: Cluster) -> dict[str, str]:
    return {"apiserver.key": key_to_pem(new_key("ecdsa-p256"))}


def wrong_names(cluster: Cluster) -> dict[str, str]:
    spec = load_inventory(cluster.lab.inventory)
    facts = collect(spec).nodes["cp2"]  # another node's names
    leaf = next(leaf for leaf in leaves_of(node_identity(spec, facts)) if leaf.name == "etcd/server")
    key = new_key("ecdsa-p256")
    certificate = issue(read_authorities(cluster).etcd, leaf.profile, key=key, days=365)
    return {"etcd/server.crt": certificate_to_pem(certificate), "etcd/server.key": key_to_pem(key)}


def write_files(cluster: Cluster, node: str, files: dict[str, str]) -> None:
    """Overwrite files in the PKI of a node, keeping owner and mode."""
    for name, content in files.items():
        cluster.lab.on(node, f"cat > {PKI}/{name} <<EOF\n{content}EOF")


def check_reported(cluster: Cluster, check: str) -> None:
    """Check that `cpkit certs` reports a fault on cp1, and that the gate refuses to restart cp1."""
    code, document = run_certs(cluster)
    assert code == Exit.REFUSED
    assert (check, "cp1") in {(f["check"], f["node"]) for f in document["findings"] if f["level"] == "fail"}
    gate = run_cpkit("gate", "before", "cp1", "-i", cluster.lab.name, "--wait", "2")
    assert gate.returncode == Exit.REFUSED
    assert check in gate.stdout


def test_another_clusters_ca_on_one_node_is_found_and_nothing_is_signed_with_it(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    before = cluster.on_each(f"cat {PKI}/ca.crt; cat {PKI}/ca.key")["cp1"].partition("-----BEGIN EC")
    mine = {"ca.crt": before[0], "ca.key": f"{before[1]}{before[2]}\n"}
    other = new_authorities(key_type="ecdsa-p256", ca_days=100).cluster
    write_files(cluster, "cp1", {"ca.crt": other.certificate_pem, "ca.key": other.key_pem})
    try:
        check_reported(cluster, "certs.authorities")
        leaves = cluster.on_each(LEAF_FILES)
        done = rotate(cluster, "--only", "scheduler")
        assert done.returncode == Exit.REFUSED, done.stdout
        assert "ca.crt differs from that of the other nodes" in done.stderr or "cp1" in done.stderr
        assert cluster.on_each(LEAF_FILES) == leaves
    finally:
        write_files(cluster, "cp1", mine)
        # These reload the CA every five minutes, and may have read the other one.
        cluster.lab.on("cp1", "systemctl restart kube-controller-manager kube-scheduler kubelet kube-proxy")
    cluster.wait_until_healthy()
    assert "no certificates need renewal" in rotate(cluster).stdout, "a refused run is not resumed"


@pytest.mark.parametrize(
    ("wrong_files", "check", "leaf"),
    [(other_key, "certs.keys", "apiserver"), (wrong_names, "certs.names", "etcd/server")],
)
def test_a_wrong_certificate_is_reported_blocks_a_restart_and_is_replaced_without_one(
    cluster: Cluster, wrong_files: Callable[[Cluster], dict[str, str]], check: str, leaf: str
) -> None:
    cluster.wait_until_healthy()
    write_files(cluster, "cp1", wrong_files(cluster))
    check_reported(cluster, check)
    started, before = cluster.unit_starts(), serials(cluster)
    done = rotate(cluster)
    assert done.returncode == 0, done.stderr
    assert cluster.unit_starts() == started
    assert {place for place, serial in serials(cluster).items() if serial != before[place]} == {("cp1", leaf)}
    assert run_certs(cluster)[0] == Exit.OK


def test_new_certificates_that_services_do_not_load_are_rolled_back(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    before = cluster.on_each(LEAF_FILES)
    spec = load_inventory(cluster.lab.inventory)
    variables = {"certificates_renew": "all", "rollout_wait": 3, "gate_asked": True}
    words = ["ansible-playbook", "-i", str(spec.inventory), str(ansible_root() / "playbooks/rotate_certs.yml")]
    environment = os.environ | {
        "ANSIBLE_CONFIG": str(ansible_root() / "playbooks/ansible.cfg"),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    cluster.lab.on("cp1", "systemctl kill -s STOP kube-scheduler")
    try:
        done = subprocess.run(
            [*words, "--extra-vars", json.dumps(variables)],
            env=environment, capture_output=True, text=True, timeout=TIMEOUT, check=False,
        )  # fmt: skip
    finally:
        cluster.lab.on("cp1", "systemctl kill -s CONT kube-scheduler")
    assert done.returncode != 0
    assert "and the node was rolled back" in done.stdout
    assert cluster.on_each(LEAF_FILES) == before, "cp1 has its files back, and cp2 and cp3 were not touched"
    assert set(cluster.on_each(f"ls -d {PREVIOUS} 2>/dev/null || true").values()) == {""}
    assert run_cpkit("unlock", "-i", cluster.lab.name, "--yes").returncode == 0
    cluster.wait_until_healthy()


# Interrupted runs.


def journal(cluster: Cluster) -> list[dict[str, Any]]:
    text = newest_file(cluster, "run.jsonl").read_text()
    return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]


@pytest.mark.parametrize("task", ["Renew certificates", "Remove the files that were replaced"])
def test_a_rotation_killed_on_the_second_node_resumes_and_renews_nothing_twice(cluster: Cluster, task: str) -> None:
    cluster.wait_until_healthy()
    before = serials(cluster)
    runs = len(cluster.lab.runs("rotate-certs"))

    def reached() -> bool:
        new = len(cluster.lab.runs("rotate-certs")) > runs
        return new and sum(e["event"] == "task" and e["name"] == task for e in journal(cluster)) == 2

    command = [sys.executable, "-m", "cpkit", "rotate-certs", "-i", cluster.lab.name, "--all", "--yes"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        wait_until(lambda: reached() or process.poll() is not None, TIMEOUT)
        process.send_signal(signal.SIGKILL)
    assert process.returncode == -signal.SIGKILL
    done = rotate(cluster, "--all")
    assert done.returncode == 0, done.stderr
    assert "resuming the renewal of certificates" in done.stderr
    after = serials(cluster)
    assert all(after[place] != serial for place, serial in before.items())
    first = next(event for event in journal(cluster) if event["event"] == "target")["nodes"]
    untouched = [node for node, leaves in first.items() if not leaves]
    assert untouched, "the first node is not renewed again"
    assert set(cluster.on_each(f"ls -d {PREVIOUS} /run/cpkit/lock.json 2>/dev/null || true").values()) == {""}
    assert rotate(cluster).stdout.count("no certificates need renewal") == 1


# An external CA.


def sign(folder: Path, authorities: Authorities, home: Path) -> None:
    """Sign the requests as the README in their folder describes."""
    signers = {"etcd": authorities.etcd, "front_proxy": authorities.front_proxy, "cluster": authorities.cluster}
    for name, authority in signers.items():
        (home / f"{name}.crt").write_text(authority.certificate_pem)
        (home / f"{name}.key").write_text(authority.key_pem)
    named = [line.split("|") for line in (folder / "README.md").read_text().splitlines() if line.startswith("| `")]
    for _, request, ca, *_ in named:
        name, signer = str(folder / request.strip(" `")), str(home / ca.strip())
        words = ["-CA", f"{signer}.crt", "-CAkey", f"{signer}.key", "-days", "90", "-copy_extensions", "copy"]
        words += ["-out", name.removesuffix(".csr") + ".crt"]
        subprocess.run(["openssl", "x509", "-req", "-in", name, *words], check=True, capture_output=True, timeout=20)


def test_certificates_can_be_signed_by_an_external_ca(cluster: Cluster, tmp_path: Path) -> None:
    cluster.wait_until_healthy()
    folder, leaves = tmp_path / "requests", ("apiserver", "etcd/server", "scheduler", "admin.conf")
    words = ("--only", ",".join(leaves), "--csr-dir", str(folder))
    authorities, before, started = read_authorities(cluster), serials(cluster), cluster.unit_starts()
    move = f"cd {PKI} && for each in ca front-proxy-ca etcd/ca; do mv $each.key"
    cluster.on_each(f"{move} $each.key.away; done")
    try:
        assert run_certs(cluster)[0] == Exit.OK, "a CA's key may be kept elsewhere"
        refused = rotate(cluster, "--only", "scheduler")
        assert (refused.returncode, "--csr-dir" in refused.stderr) == (Exit.REFUSED, True), refused.stderr
        requested = rotate(cluster, *words)
        assert requested.returncode == 0, requested.stderr
        assert serials(cluster) == before, "nothing is replaced before the requests are signed"
        requests = {path: path.read_bytes() for path in folder.rglob("*.csr")}
        assert len(requests) == 3 * len(leaves)
        assert not any(b"PRIVATE KEY" in path.read_bytes() for path in folder.rglob("*") if path.is_file())
        sign(folder, authorities, tmp_path)
        good = (folder / "cp2/scheduler.crt").read_text()
        (folder / "cp2/scheduler.crt").write_text((folder / "cp3/scheduler.crt").read_text())
        (folder / "cp1/etcd-server.crt").rename(folder / "cp1/etcd-peer.crt")
        wrong = rotate(cluster, *words)
        assert wrong.returncode == Exit.USAGE, wrong.stdout
        for error in ("cp2/scheduler.crt: is for another key", "cp1/etcd-server.crt: is missing"):
            assert error in wrong.stderr
        assert serials(cluster) == before
        (folder / "cp2/scheduler.crt").write_text(good)
        (folder / "cp1/etcd-peer.crt").rename(folder / "cp1/etcd-server.crt")
        done = rotate(cluster, *words)
        assert done.returncode == 0, done.stderr
        result = json.loads(cluster.lab.runs("rotate-signed")[-1].joinpath("report.json").read_text())
        assert result["availability"]["failed"] == 0
        assert cluster.unit_starts() == started
        after = credentials(cluster)
        changed = {place for place, serial in before.items() if after[place]["serial"] != serial}
        assert changed == {(node, leaf) for node in cluster.control_plane for leaf in leaves}
        assert {after[place]["level"] for place in changed} == {"ok"}
        assert 89 <= after["cp1", "apiserver"]["days_left"] <= 90
        assert set(cluster.on_each("ls -d /var/lib/cpkit/requests 2>/dev/null || true").values()) == {""}
        assert "nothing to request or install" in rotate(cluster, *words).stdout
    finally:
        cluster.on_each(f"{move}.away $each.key; done")
    cluster.wait_until_healthy()


# Expired certificates.


def expire(cluster: Cluster) -> None:
    """Install certificates on every node that expired yesterday, and restart everything as after a power cut."""
    spec, authorities = load_inventory(cluster.lab.inventory), read_authorities(cluster)
    facts = collect(spec).nodes
    yesterday = datetime.now(UTC) - timedelta(days=366)
    for node in cluster.control_plane:
        for leaf in leaves_of(node_identity(spec, facts[node])):
            if leaf.name == "admin.conf":
                continue
            key = new_key("ecdsa-p256")
            certificate = issue(leaf.signer(authorities), leaf.profile, key=key, days=365, now=yesterday)
            for kind, content in (("key", key_to_pem(key)), ("crt", certificate_to_pem(certificate))):
                cluster.lab.on(node, f"cat > {PKI}/{leaf.name}.{kind} <<EOF\n{content}EOF")
    units = "etcd kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy flannel"
    cluster.on_each(f"systemctl restart --no-block {units}")


def test_a_cluster_whose_certificates_have_all_expired_is_recovered_by_one_command(cluster: Cluster) -> None:
    cluster.wait_until_healthy()
    refused = rotate(cluster, "--recover-expired")
    assert refused.returncode == Exit.USAGE
    assert "no certificate has expired" in refused.stderr
    cluster.kubectl("create", "configmap", "from-before", "--from-literal=word=kept")
    expire(cluster)
    wait_until(lambda: cluster.try_kubectl("get", "--raw=/readyz")[0] != 0, 60)
    code, document = run_certs(cluster)
    assert code == Exit.REFUSED
    expired = [each for each in document["credentials"] if each["days_left"] is not None and each["days_left"] < 0]
    assert len(expired) == 3 * (len(LEAF_NAMES) - 1)
    assert rotate(cluster).returncode == Exit.REFUSED, "the gate refuses every node"
    done = rotate(cluster, "--recover-expired")
    assert done.returncode == 0, done.stderr
    print(done.stdout)  # noqa: T201 - a measurement
    assert cluster.wait_until_healthy().rc == 0
    assert run_certs(cluster)[0] == Exit.OK
    assert cluster.kubectl("get", "configmap", "from-before", "-o", "jsonpath={.data.word}") == "kept"
