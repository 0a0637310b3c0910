"""Renew certificates and rotate the encryption key: under load, through kills, and after everything has expired."""

from base64 import b64decode, b64encode
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CBC
from cryptography.hazmat.primitives.padding import PKCS7
from nacl.secret import SecretBox

from cpkit.change.leaves import renewal_pass
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.kube import tls_context
from cpkit.layout.paths import ENCRYPTION
from cpkit.operations.rotate_encryption_key import STAGE_TITLES
from cpkit.pki.authorities import new_authorities
from cpkit.pki.certificates import key_to_pem, new_key
from cpkit.pki.encryption_config import Key, parse_encryption, with_keys
from cpkit.pki.leaves import LEAF_NAMES, leaves_of
from cpkit.processes import secrets_descriptor
from cpkit.snapshot.etcd import open_member
from cpkit.snapshot.leaves import RenewalTarget, node_identity
from tests.e2e.background import in_background, kill_at
from tests.e2e.certificates import (
    CHECKSUMS,
    PKI,
    credentials,
    leaf_files,
    read_authorities,
    renewed,
    serials,
    write_files,
)
from tests.e2e.cluster import bootstrap, wait_until
from tests.e2e.journal import AfterPass, InTurn, Role, steps
from tests.e2e.lab import configure_backups, parse_json, run_cpkit
from tests.e2e.load import no_failed_requests
from tests.e2e.many_secrets import NAMESPACE, changed_secrets, count_by_key, create
from tests.e2e.playbooks import assert_rolls_back
from tests.e2e.rotation import this_round

pytestmark = pytest.mark.long(minutes=17)

RENEW = ("rotate-certs", "--yes")
LEFTOVERS = "ls -d /var/lib/cpkit/previous* /run/cpkit/lock.json 2>/dev/null || true"


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    lab, directory = make_lab(nodes=3, balancers=1, addons=False), tmp_path_factory.mktemp("rotation")
    configure_backups(lab, directory)
    return bootstrap(lab, directory)


def test_every_certificate_of_a_new_cluster_is_in_use(cluster):
    cluster.lab.cpkit("certs")
    listed = credentials(cluster.lab)
    assert {name for node, name in listed if node == "cp2"} >= {
        *LEAF_NAMES,
        "ca",
        "etcd/ca",
        "front-proxy-ca",
        "loopback",
    }
    assert listed["lb1", "balancer CA"]["fingerprint"] == listed["cp1", "ca"]["fingerprint"]
    ports = {"etcd/server": "2379", "etcd/peer": "2380", "apiserver": "6443", "scheduler": "10259", "kubelet": "10250"}
    for name, port in ports.items():
        assert (listed["cp1", name]["ports"], listed["cp1", name]["served"]) == ([port], "yes")
    assert {entry["accepted"] for entry in listed.values() if entry["kind"] in {"leaf", "kubeconfig"}} == {"yes", ""}


def test_a_killed_renewal_resumes_without_a_failed_request_or_a_restart(cluster):
    cluster.wait_until_healthy()
    lab, kind = cluster.lab, renewal_pass(RenewalTarget({})).name
    progress = [(Role.certificates,), (Role.certificates, Role.gate), (Role.certificates, Role.gate, Role.rollout)]
    (point,) = this_round([InTurn(kind, 2, roles) for roles in progress], 1)
    before, starts = serials(lab), cluster.unit_starts()
    assert len(before) == 3 * len(LEAF_NAMES)
    with no_failed_requests(cluster.kubeconfig) as clients:
        kill_at(lab, point, *RENEW, "--all")
        halfway = serials(lab)
        lab.cpkit(*RENEW, "--all")
    assert (clients.errors, clients.watches_closed) == ([], 0)
    assert cluster.unit_starts() == starts
    assert renewed(lab, before) == set(before)
    after = credentials(lab)
    assert {entry["level"] for entry in after.values()} == {"ok"}
    early = {place for place, serial in halfway.items() if serial != before[place]}
    assert len(early) >= len(LEAF_NAMES)
    assert not early & renewed(lab, halfway), "nothing is renewed twice"
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}

    report = lab.report("rotate-certs")
    assert report["resumed"]
    assert report["renewed"]
    for row in report["renewed"]:
        place = row["node"], row["leaf"]
        assert (row["old"], row["new"]) == (before[place], after[place]["serial"])
    availability, page = report["availability"], (lab.runs("rotate-certs")[-1] / "report.html").read_text()
    assert [seen["failed"] for seen in (availability, *availability["nodes"].values())] == [0] * 4
    assert all(f">{row['node']}</text>" in page for row in report["renewed"])


def test_a_second_run_renews_nothing_and_both_kubeconfigs_work(cluster, tmp_path):
    before, fresh = cluster.on_each(CHECKSUMS), tmp_path / "fresh.conf"
    assert cluster.lab.json(*RENEW, "--kubeconfig", str(fresh))["renewed"] == 0
    assert cluster.on_each(CHECKSUMS) == before
    assert fresh.read_text() != cluster.kubeconfig.read_text()
    for kubeconfig in (cluster.kubeconfig, fresh):
        assert cluster.try_kubectl("get", "--raw=/version", kubeconfig=kubeconfig)[0] == 0


def assert_reported_on_cp1(lab, *checks):
    """Check that `cpkit certs` fails these checks, and that they stop the gate from restarting cp1."""
    for words in (("certs",), ("gate", "before", "cp1")):
        findings = lab.json(*words, code=Exit.REFUSED)["findings"]
        failed = {finding["check"] for finding in findings if (finding["node"], finding["level"]) == ("cp1", "fail")}
        assert set(checks) <= failed, words


def test_another_clusters_ca_on_one_node_is_reported_and_signs_nothing(cluster):
    cluster.wait_until_healthy()
    lab, other = cluster.lab, new_authorities(key_type="ecdsa-p256", ca_days=100).cluster
    lab.cpkit("etcd", "move-leader", "cp3")  # so that cp1 is the first node to be renewed
    original = {name: lab.on("cp1", f"cat {PKI}/{name}") + "\n" for name in ("ca.crt", "ca.key")}
    write_files(lab, "cp1", {"ca.crt": other.certificate_pem, "ca.key": other.key_pem})
    try:
        assert_reported_on_cp1(lab, "certs.authorities")
        before = cluster.on_each(CHECKSUMS)
        error = lab.cpkit(*RENEW, "--only", "scheduler", code=Exit.REFUSED).stderr.partition("Error: ")[2]
        assert "ca.crt" in error
        assert cluster.on_each(CHECKSUMS) == before
    finally:
        write_files(lab, "cp1", original)
        # These reload the CA every five minutes, and may have read the other one.
        lab.on("cp1", "systemctl restart kube-controller-manager kube-scheduler kubelet kube-proxy")
    cluster.wait_until_healthy()
    assert lab.json(*RENEW)["renewed"] == 0, "a refused run is not resumed"


def test_wrong_certificates_are_reported_and_replaced_without_a_restart(cluster):
    cluster.wait_until_healthy()
    lab, inventory = cluster.lab, load_inventory(cluster.lab.inventory)
    (of_cp2,) = (
        leaf for leaf in leaves_of(node_identity(inventory, inventory.control_plane[1])) if leaf.name == "etcd/server"
    )
    write_files(lab, "cp1", leaf_files(of_cp2, read_authorities(lab), days=365))
    write_files(lab, "cp1", {"apiserver.key": key_to_pem(new_key("ecdsa-p256"))})
    assert_reported_on_cp1(lab, "certs.keys", "certs.names")
    starts, before = cluster.unit_starts(), serials(lab)
    assert lab.json(*RENEW, "--dry-run")["plan"]["cp1"].keys() == {"apiserver", "etcd/server"}
    assert serials(lab) == before
    lab.cpkit(*RENEW)
    assert cluster.unit_starts() == starts
    assert renewed(lab, before) == {("cp1", "apiserver"), ("cp1", "etcd/server")}
    lab.cpkit("certs")


def test_a_node_that_is_unhealthy_with_new_certificates_is_rolled_back(cluster):
    assert_rolls_back(cluster, "rotate_certs.yml", Role.certificates, files=CHECKSUMS, certificates_renew="all")
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}


# The encryption key

SECRETS = 3000  # enough to kill a run while it rewrites them
AESCBC = """\
      - aescbc:
          keys:
            - name: old
              secret: {}
"""


def is_backing_up(events):
    begun = [index for index, event in enumerate(events) if event.get("operation") == "backup"]
    return bool(begun) and len(steps(events[begun[0] :])) >= 4


ADD, PROMOTE, DROP = (STAGE_TITLES[stage] for stage in ("add", "promote", "drop"))
KILL_POINTS = {
    "adding the key on the second node": InTurn(ADD, 2, (Role.encryption_keys,)),
    "waiting for the added key": AfterPass(ADD),
    "promoting the key on the second node": InTurn(PROMOTE, 2, (Role.encryption_keys,)),
    "waiting for the promoted key": AfterPass(PROMOTE),
    "rewriting": AfterPass(PROMOTE, 2),
    "verifying": AfterPass(PROMOTE, 3),
    "backing up": is_backing_up,
    "dropping the old key on the first node": InTurn(DROP, 1, (Role.encryption_keys, Role.gate)),
    "waiting for the dropped key": AfterPass(DROP),
}


def configurations(cluster):
    return cluster.on_each(f"cat {ENCRYPTION}")


def etcd_client(cluster):
    return open_member(load_inventory(cluster.lab.inventory).control_plane[0], timeout=30)


def secret_key(number):
    return f"/registry/secrets/{NAMESPACE}/s{number:05}".encode()


def is_loaded_everywhere(lab):
    nodes = parse_json(run_cpkit("encryption", "status", "-i", lab.name, "-o", "json").stdout)["nodes"]
    return [node["in_use"] for node in nodes] == [True] * 3


def encrypt_one_with_aescbc(cluster):
    """Encrypt one Secret with aescbc, an older provider that stays in the configuration for reading."""
    secret, vector = Random(0).randbytes(32), Random(1).randbytes(16)
    provider = AESCBC.format(b64encode(secret).decode()).replace("\n", "\\n")
    cluster.on_each(f"sed -i 's#^      - identity#{provider}&#' {ENCRYPTION}")
    wait_until(lambda: is_loaded_everywhere(cluster.lab), 150, poll=3)
    key = parse_encryption(configurations(cluster)["cp1"]).keys[0]
    with etcd_client(cluster) as client:
        content = SecretBox(b64decode(key.secret)).decrypt(client.etcd3.get(secret_key(42))[0].split(b":", 5)[5])
        padder, encryptor = PKCS7(128).padder(), Cipher(AES(secret), CBC(vector)).encryptor()
        encrypted = encryptor.update(padder.update(content) + padder.finalize()) + encryptor.finalize()
        client.etcd3.put(secret_key(42), b"k8s:enc:aescbc:v1:old:" + vector + encrypted)
    assert changed_secrets(cluster) == [], "the API servers can read it"


def test_a_node_that_is_unhealthy_with_a_new_encryption_key_is_rolled_back(cluster):
    text = configurations(cluster)["cp1"]
    with secrets_descriptor({ENCRYPTION: with_keys(text, [*parse_encryption(text).keys, Key("key9", "bmV3")])}) as fd:
        options = {"files": f"cat {ENCRYPTION}", "pass_fds": (fd,), "encryption_keys_descriptor": fd}
        assert_rolls_back(cluster, "rotate_encryption_key.yml", Role.encryption_keys, **options)
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}


def test_a_killed_key_rotation_resumes_without_a_failed_request_or_a_restart(cluster):
    cluster.wait_until_healthy()
    lab, rotate = cluster.lab, ("encryption", "rotate", "--yes")
    create(cluster, tls_context(cluster.kubeconfig.read_text()), SECRETS)
    encrypt_one_with_aescbc(cluster)
    starts, old_key = cluster.unit_starts(), parse_encryption(configurations(cluster)["cp1"]).keys[0]
    assert count_by_key(cluster) == {"key1": SECRETS - 1, "": 1}
    with no_failed_requests(cluster.kubeconfig) as clients:
        for name in this_round(KILL_POINTS, 3):
            with etcd_client(cluster) as client, in_background(lab, *rotate) as run:
                run.wait_for_journal(KILL_POINTS[name])
                if name == "rewriting":  # which goes through the Secrets in order
                    run.wait_until(lambda: client.etcd3.get(secret_key(0))[0].startswith(b"k8s:enc:secretbox:v1:key2:"))
                run.kill()
            counts = count_by_key(cluster)
            assert sum(counts.values()) == SECRETS
            assert name != "rewriting" or {"key1", "key2"} <= counts.keys()
        assert lab.json(*rotate)["key"] == "key2"
    assert (clients.errors, clients.watches_closed) == ([], 0)
    assert cluster.unit_starts() == starts
    assert count_by_key(cluster) == {"key2": SECRETS}
    for text in configurations(cluster).values():
        assert parse_encryption(text).names == ("key2",)
        assert old_key.secret not in text
    assert changed_secrets(cluster) == []
    assert set(cluster.on_each(LEFTOVERS).values()) == {""}
    assert [node["in_use"] for node in lab.json("encryption", "status")["nodes"]] == [True] * 3
    assert lab.json("backup", "list")["backups"], "a backup is taken before the old key is dropped"
    cluster.wait_until_healthy()


# Expired certificates


def expire(cluster):
    """Install certificates that expired yesterday on every node, and restart everything as after a power cut."""
    inventory, authorities = load_inventory(cluster.lab.inventory), read_authorities(cluster.lab)
    issued = datetime.now(UTC) - timedelta(days=366)
    for node in inventory.control_plane:
        for leaf in leaves_of(node_identity(inventory, node)):
            if leaf.name != "admin.conf":
                write_files(cluster.lab, node.name, leaf_files(leaf, authorities, days=365, now=issued))
    units = "etcd kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy flannel"
    cluster.on_each(f"systemctl restart --no-block {units}")


def test_one_command_recovers_a_cluster_whose_certificates_have_all_expired(cluster):
    lab = cluster.lab
    cluster.wait_until_healthy()
    lab.cpkit(*RENEW, "--recover-expired", code=Exit.USAGE)  # nothing has expired yet
    cluster.kubectl("create", "configmap", "from-before", "--from-literal=word=kept")
    expire(cluster)
    wait_until(lambda: cluster.try_kubectl("get", "--raw=/readyz")[0] != 0, 60)
    listed = lab.json("certs", code=Exit.REFUSED)["credentials"]
    assert sum((entry["days_left"] or 0) < 0 for entry in listed) == 3 * (len(LEAF_NAMES) - 1)
    lab.cpkit(*RENEW, code=Exit.REFUSED)
    lab.cpkit(*RENEW, "--recover-expired")
    cluster.wait_until_healthy()
    lab.cpkit("certs")
    assert cluster.kubectl("get", "configmap", "from-before", "-o", "jsonpath={.data.word}") == "kept"
