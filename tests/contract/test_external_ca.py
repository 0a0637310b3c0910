"""Certificates that an external CA signs: the requests, and every reason to refuse a certificate."""

import re
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from cpkit.change.rolling import pending_nodes
from cpkit.errors import Refused, UsageError
from cpkit.operations.external_ca import (
    PendingRequests,
    Place,
    check_certificates,
    install_pass,
    read_csr_directory,
    write_csr_directory,
)
from cpkit.operations.rotate_certs import require_ca_keys
from cpkit.pki.authorities import CLUSTER_CA, Authorities, new_authorities
from cpkit.pki.certificates import (
    PrivateKey,
    Profile,
    certificate_to_pem,
    issue,
    key_from_pem,
    leaf_extensions,
    new_key,
    profile_of,
    subject_of,
)
from cpkit.pki.csr import SignedLeaf, find_problems, fingerprint, request_files, request_path, signed_files
from cpkit.pki.leaves import ADMIN, LEAF_NAMES, Leaf, NodeIdentity, embedded_credentials, leaf_path, leaves_of
from cpkit.snapshot.model import Snapshot
from tests.unit.cases import cases
from tests.unit.health_snapshots import snapshot_with

NODE = NodeIdentity("cp1", "10.0.0.11", "10.0.0.100", 6443, "10.96.0.1", "cluster.local", (), "ecdsa-p256", 365)
LEAVES = {leaf.name: leaf for leaf in leaves_of(NODE)}
Files = dict[str, str]


@pytest.fixture(scope="module")
def authorities() -> Authorities:
    return new_authorities(key_type="ecdsa-p256", ca_days=100)


@pytest.fixture(scope="module")
def pending() -> Files:
    return {file.path: file.content for file in request_files(NODE, {}, LEAF_NAMES)}


def key_for(pending: Files, name: str) -> PrivateKey:
    return key_from_pem(pending[request_path(name, "key")])


def sign(authorities: Authorities, pending: Files, name: str, profile: Profile | None = None) -> str:
    leaf = LEAVES[name]
    certificate = issue(leaf.signer(authorities), profile or leaf.profile, key=key_for(pending, name), days=30)
    return certificate_to_pem(certificate)


def signed_leaf(authorities: Authorities, pending: Files, name: str, pem: str) -> SignedLeaf:
    leaf = LEAVES[name]
    return SignedLeaf(pem, pending[request_path(name, "csr")], leaf, leaf.signer(authorities).bundle_pem)


def test_a_request_has_the_certificates_contents_and_is_reused_while_they_match(pending: Files) -> None:
    for name, leaf in LEAVES.items():
        request = x509.load_pem_x509_csr(pending[request_path(name, "csr")].encode())
        assert (profile_of(request), request.is_signature_valid) == (leaf.profile, True)
        assert request.public_key() == key_for(pending, name).public_key()
    assert {file.path: file.content for file in request_files(NODE, pending, LEAF_NAMES)} == pending
    assert {file.mode for file in request_files(NODE, pending, LEAF_NAMES) if file.path.endswith(".key")} == {"0600"}
    renamed = replace(NODE, extra_sans=("new.example.org",))
    again = {file.path: file.content for file in request_files(renamed, pending, LEAF_NAMES)}
    changed = {path for path, content in again.items() if pending[path] != content}
    assert changed == {request_path("apiserver", "csr"), request_path("apiserver", "key")}
    without_key = pending | {request_path("scheduler", "key"): ""}
    assert request_files(NODE, without_key, ["scheduler"])[0].content not in {
        "",
        pending[request_path("scheduler", "key")],
    }


def test_a_valid_certificate_is_installed_with_the_key_of_its_request(authorities: Authorities, pending: Files) -> None:
    pems = {name: sign(authorities, pending, name) for name in LEAF_NAMES}
    assert [find_problems(signed_leaf(authorities, pending, name, pem)) for name, pem in pems.items()] == [[]] * len(
        LEAF_NAMES
    )
    with_ca = pending | {CLUSTER_CA[0]: authorities.cluster.bundle_pem}
    files = {file.path: file for file in signed_files(NODE, with_ca, pems)}
    for name in set(LEAF_NAMES) - {"admin.conf"}:
        stem = leaf_path(name).removesuffix(".crt")
        assert files[f"{stem}.crt"].content == pems[name]
        assert (files[f"{stem}.key"].content, files[f"{stem}.key"].mode) == (pending[request_path(name, "key")], "0600")
        assert files[f"{stem}.key"].owner == LEAVES[name].owner
    assert embedded_credentials(files[ADMIN].content) == (
        pems["admin.conf"],
        pending[request_path("admin.conf", "key")],
    )
    with pytest.raises(ValueError, match="does not match the certificate"):
        signed_files(NODE, with_ca, {"scheduler": pems["apiserver"]})


def with_groups(authorities: Authorities, pending: Files) -> str:
    """Return a certificate to which the CA has added a group."""
    groups = ("kubeadm:cluster-admins", "system:masters")
    subject = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, group) for group in groups]
    return build_certificate(
        authorities, pending, "admin.conf", [*subject, x509.NameAttribute(NameOID.COMMON_NAME, "kubernetes-admin")]
    )


def as_authority(authorities: Authorities, pending: Files) -> str:
    subject = [x509.NameAttribute(NameOID.COMMON_NAME, "front-proxy-client")]
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    return build_certificate(authorities, pending, "front-proxy-client", subject, constraints)


def build_certificate(
    authorities: Authorities,
    pending: Files,
    name: str,
    subject: list[x509.NameAttribute[str]],
    extension: x509.ExtensionType | None = None,
) -> str:
    signer, now = LEAVES[name].signer(authorities), datetime.now(UTC)
    usages = x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH])
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name(subject))
        .issuer_name(signer.certificate.subject)
        .public_key(key_for(pending, name).public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(minutes=1))
        .not_valid_after(now + timedelta(days=9))
        .add_extension(usages, critical=False)
    )
    if extension:
        builder = builder.add_extension(extension, critical=True)
    return certificate_to_pem(builder.sign(signer.key, hashes.SHA256()))


def sign_at(authorities: Authorities, pending: Files, days: int) -> str:
    then = datetime.now(UTC) + timedelta(days=days)
    certificate = issue(
        authorities.cluster, LEAVES["scheduler"].profile, key=key_for(pending, "scheduler"), days=5, now=then
    )
    return certificate_to_pem(certificate)


def sign_with(authorities: Authorities, pending: Files, **changes: object) -> str:
    profile = replace(LEAVES["apiserver"].profile, **changes)  # type: ignore[arg-type]
    return sign(authorities, pending, "apiserver", profile)


SANS = LEAVES["apiserver"].profile.sans
WRONG: dict[str, tuple[str, Callable[[Authorities, Files], str], str]] = {
    "no certificate": ("apiserver", lambda _a, _h: "sorry\n", "is not a certificate in PEM"),
    "another's": (
        "scheduler",
        lambda a, h: sign(a, h, "controller-manager"),
        "has a different public key than its CSR",
    ),
    "another CA": (
        "apiserver",
        lambda _a, h: sign(new_authorities(key_type="ecdsa-p256", ca_days=9), h, "apiserver"),
        "is signed by CN=kubernetes, which is not a trusted CA for it",
    ),
    "the wrong one of the CAs": (
        "etcd/server",
        lambda a, h: certificate_to_pem(
            issue(a.cluster, LEAVES["etcd/server"].profile, key=key_for(h, "etcd/server"), days=9)
        ),
        "is signed by CN=kubernetes",
    ),
    "expired": ("scheduler", lambda a, h: sign_at(a, h, -9), "expired at"),
    "not yet": ("scheduler", lambda a, h: sign_at(a, h, 9), "is not valid before"),
    "a name too few": ("apiserver", lambda a, h: sign_with(a, h, sans=SANS[1:]), "lacks the SAN kubernetes"),
    "a name too many": (
        "apiserver",
        lambda a, h: sign_with(a, h, sans=(*SANS, "evil.example.org")),
        "has the SAN evil.example.org",
    ),
    "another subject": ("apiserver", lambda a, h: sign_with(a, h, common_name="jane"), "has the common name jane"),
    "no server": ("apiserver", lambda a, h: sign_with(a, h, server=False, client=True), "has the key usage client"),
    "a group too many": ("admin.conf", with_groups, "grants membership in the group system:masters"),
    "a CA": ("front-proxy-client", as_authority, "is itself a CA"),
}


@cases("case", WRONG)
def test_each_fault_of_a_certificate_is_named(authorities: Authorities, pending: Files, case: str) -> None:
    name, make, message = WRONG[case]
    problems = find_problems(signed_leaf(authorities, pending, name, make(authorities, pending)))
    assert any(message in fault for fault in problems), problems


# The directory.


def snapshot_using(in_use: dict[Place, str]) -> Snapshot:
    snapshot, nodes = snapshot_with(), {}
    for node, facts in snapshot.control_plane.items():
        certificates = tuple(
            replace(certificate, fingerprint=fingerprint(in_use[node, name]))
            if (name := next((n for n in LEAF_NAMES if leaf_path(n) == certificate.path), ""))
            and (node, name) in in_use
            else certificate
            for certificate in facts.certificates
        )
        nodes[node] = replace(facts, certificates=certificates)
    return replace(snapshot, nodes={**snapshot.nodes, **nodes})


def test_all_faults_in_a_directory_are_reported_at_once_and_valid_certificates_accepted(
    authorities: Authorities, pending: Files, tmp_path: Path
) -> None:
    requested = ("apiserver", "etcd/peer", "scheduler")
    requests = {name: pending[request_path(name, "csr")] for name in requested}
    trusted = {name: getattr(authorities, name).bundle_pem for name in ("cluster", "etcd", "front_proxy")}
    waiting = {
        "cp1": PendingRequests(requests, trusted),
        "cp2": PendingRequests({}, trusted),
        "cp3": PendingRequests({}, trusted),
    }
    leaves: dict[Place, Leaf] = {(node, name): leaf for node in waiting for name, leaf in LEAVES.items()}
    write_csr_directory(tmp_path, waiting, {("cp1", name): LEAVES[name] for name in requested})
    assert (tmp_path / "cp1/etcd-peer.csr").read_text() == requests["etcd/peer"]
    assert "| `cp1/etcd-peer.csr` | etcd |" in (tmp_path / "README.md").read_text()

    def write(name: str, pem: str) -> None:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(pem)

    write("cp1/apiserver.crt", sign(authorities, pending, "scheduler"))
    write("cp1/etcd-peer.crt", sign(authorities, pending, "etcd/peer"))
    write("cp2/scheduler.crt", sign(authorities, pending, "scheduler"))
    write("cp9/apiserver.crt", "whatever")
    with pytest.raises(UsageError) as refused:
        check_certificates(leaves, waiting, read_csr_directory(tmp_path, tuple(waiting)), snapshot_using({}))
    for line in (
        "cp9/apiserver.crt: unknown file",
        "cp1/scheduler.crt: is missing",
        "cp1/apiserver.crt: has a different public key than its CSR",
        "cp1/apiserver.crt: has the common name system:kube-scheduler instead of kube-apiserver",
        "cp2/scheduler.crt: has no pending CSR, and is not in use",
    ):
        assert line in refused.value.message
    assert "etcd-peer" not in refused.value.message

    (tmp_path / "cp9/apiserver.crt").unlink()
    for name in (".DS_Store", "cp1/._apiserver.crt", "cp1/Thumbs.db"):
        write(name, "of a desktop")
    write("cp1/apiserver.crt", sign(authorities, pending, "apiserver"))
    write("cp1/scheduler.crt", sign(authorities, pending, "scheduler"))
    certificate = x509.load_pem_x509_certificate((tmp_path / "cp1/scheduler.crt").read_bytes())
    (tmp_path / "cp1/scheduler.crt").rename(tmp_path / "cp1/scheduler.pem")
    in_pem = read_csr_directory(tmp_path, ("cp1",)).certificates["cp1", "scheduler"]
    (tmp_path / "cp1/scheduler.pem").unlink()
    (tmp_path / "cp1/scheduler.cer").write_bytes(certificate.public_bytes(Encoding.DER))
    assert read_csr_directory(tmp_path, ("cp1",)).certificates["cp1", "scheduler"] == in_pem
    write("cp1/scheduler.crt", in_pem)
    pems = {name: (tmp_path / f"cp1/{name.replace('/', '-')}.crt").read_text() for name in requested}
    snapshot = snapshot_using({("cp2", "scheduler"): (tmp_path / "cp2/scheduler.crt").read_text()})
    checked = check_certificates(leaves, waiting, read_csr_directory(tmp_path, tuple(waiting)), snapshot)
    assert checked.certificates == {"cp1": pems}, "what is in use already is left alone"
    assert pending_nodes(install_pass(checked), snapshot) == ("cp1",)
    assert (
        pending_nodes(install_pass(checked), snapshot_using({("cp1", name): pem for name, pem in pems.items()})) == ()
    )
    some = check_certificates(
        leaves, waiting, read_csr_directory(tmp_path, tuple(waiting)), snapshot, frozenset({"scheduler"})
    )
    assert some.answered == {"cp1": [request_path("scheduler", "key"), request_path("scheduler", "csr")]}


def test_a_path_that_is_no_directory_is_refused(tmp_path: Path) -> None:
    assert read_csr_directory(tmp_path / "new", ("cp1",)).certificates == {}
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="is not a directory"):
        read_csr_directory(tmp_path / "file", ("cp1",))


def test_nothing_is_signed_without_the_key_of_the_ca() -> None:
    snapshot = snapshot_with()
    require_ca_keys(snapshot, tuple(snapshot.control_plane))
    facts = snapshot.nodes["cp2"]
    without = tuple(
        replace(certificate, key="absent") if certificate.path == CLUSTER_CA[0] else certificate
        for certificate in facts.certificates
    )
    snapshot = replace(snapshot, nodes={**snapshot.nodes, "cp2": replace(facts, certificates=without)})
    require_ca_keys(snapshot, ("cp1", "cp3"))
    with pytest.raises(Refused, match=r"cp2|ca.crt is not there"):
        require_ca_keys(snapshot, ("cp2",))


def hostile_request(
    name: str, subject: list[x509.NameAttribute[str]] | None = None, *extensions: x509.ExtensionType
) -> str:
    """A request as cpkit makes it, but for its subject or some of its extensions."""
    key, profile = new_key("ecdsa-p256"), LEAVES[name].profile
    builder = x509.CertificateSigningRequestBuilder().subject_name(
        x509.Name([*(subject or []), *subject_of(profile)])  # the last name of a kind is the right one
    )
    kinds = {extension.oid for extension in extensions}
    for extension, critical in leaf_extensions(profile):
        if extension.oid not in kinds:
            builder = builder.add_extension(extension, critical=critical)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    return certificate_to_pem(builder.sign(key, hashes.SHA256()))


@pytest.mark.parametrize(
    ("name", "request_of", "fault"),
    [
        (
            "scheduler",
            lambda: hostile_request("apiserver"),
            "has the common name kube-apiserver instead of system:kube-scheduler",
        ),
        (
            "apiserver",
            lambda: hostile_request("apiserver", None, x509.SubjectAlternativeName([x509.DNSName("bank.example")])),
            "lacks the SAN",
        ),
        (
            "admin.conf",
            lambda: hostile_request("admin.conf", [x509.NameAttribute(NameOID.ORGANIZATION_NAME, "system:masters")]),
            "requests unexpected privileges, with the subject .*system:masters",
        ),
        (
            "scheduler",
            lambda: hostile_request("scheduler", None, x509.BasicConstraints(ca=True, path_length=None)),
            "requests unexpected privileges",
        ),
        (
            "front-proxy-client",
            lambda: hostile_request(
                "front-proxy-client", None, x509.SubjectAlternativeName([x509.RFC822Name("a@b.example")])
            ),
            "requests unexpected privileges",
        ),
        ("scheduler", lambda: "", "is not a certificate signing request"),
    ],
)
def test_a_request_that_a_node_has_changed_is_not_exported(
    pending: Files, tmp_path: Path, name: str, request_of: Callable[[], str], fault: str
) -> None:
    requests = {leaf: pending[request_path(leaf, "csr")] for leaf in LEAVES} | {name: request_of()}
    with pytest.raises(Refused, match=f"^cp1: the CSR for {re.escape(name)} {fault}"):
        write_csr_directory(
            tmp_path, {"cp1": PendingRequests(requests, {})}, {("cp1", leaf): LEAVES[leaf] for leaf in LEAVES}
        )
    assert not list(tmp_path.iterdir())
