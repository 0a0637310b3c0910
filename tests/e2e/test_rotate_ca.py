"""Replace CAs and the service-account key: through kills, with a failing node, and under workloads."""

import http.client
import json
import shutil
import ssl
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.operations.rotate_ca import STAGE_TITLES, split_certificates
from cpkit.pki.ca_rotation import begin_ca_rotation
from cpkit.processes import secrets_descriptor
from tests.e2e.background import kill_at
from tests.e2e.certificates import CHECKSUMS, PKI, credentials, read_authorities
from tests.e2e.cluster import bootstrap
from tests.e2e.journal import AfterPass, InTurn, Role
from tests.e2e.load import connector
from tests.e2e.playbooks import assert_rolls_back
from tests.e2e.rotation import this_round
from tests.e2e.workloads import start_workloads, undisturbed

pytestmark = pytest.mark.long(minutes=23)

OPERATION = "rotate-authorities"
UNITS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet")
LEFTOVERS = "ls -d /var/lib/cpkit/rotation /var/lib/cpkit/previous* /run/cpkit/lock.json 2>/dev/null || true"
ROTATE_ALL = ("rotate-certs", "--yes", "--ca", "all", "--service-account")

# How far a node's turn has come.
INSTALLING = (Role.ca_rotation,)
RESTARTING = (Role.ca_rotation,) * 3
WAITING = (Role.ca_rotation, Role.gate)
CLEANING_UP = (Role.ca_rotation, Role.gate, Role.rollout)
KILL_POINTS = [
    *(
        point
        for stage in STAGE_TITLES.values()
        for point in (
            *(InTurn(stage, 1, roles) for roles in (INSTALLING, RESTARTING, WAITING)),
            *(InTurn(stage, 2, roles) for roles in (INSTALLING, WAITING, CLEANING_UP)),
            AfterPass(stage),  # verifying with handshakes
        )
    ),
    AfterPass(STAGE_TITLES["distrust"], 3),  # removing the old CAs
]


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    return bootstrap(make_lab(nodes=3, balancers=1, workers=2), tmp_path_factory.mktemp("kubeconfig"))


def fingerprints(cluster):
    """Return the fingerprint of every certificate, CA and service-account key by (node, name)."""
    return {
        place: entry["fingerprint"]
        for place, entry in credentials(cluster.lab).items()
        if entry["kind"] != "memory" and not entry["name"].startswith("encryption")
    }


def layout(cluster):
    """Return what no rotation may change: files, modes, owners, and the names in certificates."""
    files = "find /etc/kubernetes /var/lib/cpkit /etc/systemd/system -type f -printf '%p %m %u\\n' | sort"
    certificates = sorted(
        (entry["node"], entry["name"], entry["subject"], entry["issuer"], sorted(entry["sans"]), entry["path"])
        for entry in cluster.lab.json("certs")["credentials"]
        if entry["kind"] != "memory"
    )
    return cluster.on_each(files), certificates


def stop_counts(cluster):
    """Return how often each (node, unit) has been stopped."""
    counts = cluster.on_each("; ".join(f"journalctl -u {unit} -o cat | grep -c '^Stopping ' || true" for unit in UNITS))
    return {
        (node, unit): int(count)
        for node, output in counts.items()
        for unit, count in zip(UNITS, output.split(), strict=True)
    }


def statuses(cluster, *, token="", certificate=None):
    """Return the HTTP statuses with which the API servers answer a token or a client certificate."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # other requests verify the servers
    if certificate:
        context.load_cert_chain(certificate)
    answers = set()
    for node in cluster.control_plane:
        connection = http.client.HTTPSConnection(cluster.lab.address(node), 6443, timeout=10, context=context)
        connection.request("GET", "/version", headers={"Authorization": f"Bearer {token}"} if token else {})
        answers.add(connection.getresponse().status)
        connection.close()
    return answers


def test_a_killed_rotation_ends_like_an_uninterrupted_one(cluster):
    cluster.wait_until_healthy()
    lab, words = cluster.lab, ("rotate-certs", "--yes", "--ca", "front-proxy", "--service-account", "--distrust-now")
    before, layout_before, created = fingerprints(cluster), layout(cluster), []
    for point in this_round(KILL_POINTS, 3):
        events = kill_at(lab, point, *words)
        if point != KILL_POINTS[0]:  # no node may have the new CAs yet, in which case the next run starts over
            created += [event["new"] for event in events if event["event"] == "target" and "new" in event]
    assert lab.json(*words)["resumed"]
    assert created
    assert all(new == lab.report(OPERATION)["authorities"] for new in created), "new CAs are created only once"
    changed = {name for (node, name), fingerprint in fingerprints(cluster).items() if fingerprint != before[node, name]}
    assert changed == {"front-proxy-ca", "front-proxy-client", "sa.key"}
    assert layout(cluster) == layout_before
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}
    cluster.wait_until_healthy()


@dataclass(frozen=True)
class Before:
    """The cluster before all its CAs are replaced."""

    fingerprints: dict
    layout: tuple
    stop_counts: dict
    token: str
    certificate: Path  # the administrator's, with its key


@pytest.fixture(scope="module")
def before(cluster):
    start_workloads(cluster)
    cluster.wait_until_healthy()
    connector(cluster.kubeconfig)  # writes the .pem file
    certificate = shutil.copy(cluster.kubeconfig.with_suffix(".pem"), cluster.kubeconfig.with_name("old.pem"))
    token = cluster.kubectl("create", "token", "default", "--duration=2h")
    return Before(fingerprints(cluster), layout(cluster), stop_counts(cluster), token, certificate)


def test_the_rotation_pauses_while_clients_and_pods_still_use_the_old_credentials(cluster, before, tmp_path):
    lab, new_kubeconfig = cluster.lab, tmp_path / "admin.conf"
    with undisturbed(cluster):
        result = lab.json(*ROTATE_ALL, "--kubeconfig", str(new_kubeconfig))
    assert result["paused"]
    assert result["until"] > time.time()
    report = lab.report(OPERATION)
    assert report["availability"]["failed"] == 0
    assert "kubernetes-admin" in {client["user"] for client in report["presenting"]}, "this test's own clients"
    unchanged = {
        place for place, fingerprint in fingerprints(cluster).items() if fingerprint == before.fingerprints.get(place)
    }
    assert {node for node, _ in unchanged} <= set(cluster.workers), unchanged
    cluster.kubeconfig.write_text(new_kubeconfig.read_text())
    assert lab.json(*ROTATE_ALL)["paused"], "it is still too early"
    assert statuses(cluster, token=before.token) == statuses(cluster, certificate=before.certificate) == {200}
    other = lab.cpkit("rotate-certs", "--yes", "--ca", "etcd", code=Exit.REFUSED)
    assert "--ca all --service-account" in other.stderr


def test_after_distrust_the_old_credentials_are_rejected_and_workloads_are_undisturbed(cluster, before):
    for deployment in ("deployment/webhook", "deployment/metrics"):  # they read the CA only when they start
        cluster.kubectl("rollout", "restart", deployment)
        cluster.kubectl("rollout", "status", deployment, "--timeout=50s")
    token = cluster.kubectl("create", "token", "default", "--duration=2h")
    with undisturbed(cluster):
        assert not cluster.lab.json(*ROTATE_ALL, "--distrust-now")["paused"]
    assert cluster.lab.report(OPERATION)["availability"]["failed"] == 0
    assert statuses(cluster, token=before.token) == statuses(cluster, certificate=before.certificate) == {401}
    assert (
        statuses(cluster, token=token) == statuses(cluster, certificate=cluster.kubeconfig.with_suffix(".pem")) == {200}
    )
    assert not fingerprints(cluster).items() & before.fingerprints.items(), "every certificate, CA and key is new"

    # Aggregated API servers read the CAs from this ConfigMap.
    words = ("get", "configmap", "extension-apiserver-authentication", "-n", "kube-system", "-o", "json")
    published = json.loads(cluster.kubectl(*words))["data"]
    for key, name in {"client-ca-file": "ca", "requestheader-client-ca-file": "front-proxy-ca"}.items():
        assert split_certificates(published[key]) == split_certificates(cluster.lab.on("cp1", f"cat {PKI}/{name}.crt"))

    cluster.wait_until_healthy()
    assert layout(cluster) == before.layout
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}
    stops = {unit: count - before.stop_counts[unit] for unit, count in stop_counts(cluster).items()}
    # Once per stage. Each of the three runs restarts the kubelets, and the last one does so twice.
    assert all(count <= (4 if unit == "kubelet" else 3) for (_, unit), count in stops.items()), stops
    cluster.assert_bootstrap_changes_nothing()


def test_a_node_that_is_unhealthy_with_the_new_cas_is_rolled_back(cluster):
    rotation = begin_ca_rotation(read_authorities(cluster.lab), ("front_proxy",), key_type="ecdsa-p256", ca_days=3650)
    with secrets_descriptor(rotation.files("issue")) as descriptor:
        assert_rolls_back(
            cluster,
            "rotate_ca.yml",
            Role.ca_rotation,
            files=CHECKSUMS,
            pass_fds=(descriptor,),
            ca_rotation_descriptor=descriptor,
            ca_rotation_stage="issue",
            ca_rotation_restart=[],
        )
    cluster.on_each("rm -rf /var/lib/cpkit/rotation")
    cluster.wait_until_healthy()
