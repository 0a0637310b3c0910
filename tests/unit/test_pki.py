"""A node's certificates, keys and kubeconfigs: contents and reuse; and the adoption of existing CAs."""

import datetime as dt
from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from ruamel.yaml import YAML

from cpkit.errors import Refused
from cpkit.layout.paths import ENCRYPTION, PKI
from cpkit.pki.authorities import (
    BACKUP_KEY,
    SERVICE_ACCOUNT_KEY,
    SHARED_FILES,
    SIGNING,
    Authorities,
    adopt_authorities,
    new_authorities,
)
from cpkit.pki.certificates import Profile, issue, key_from_pem, new_key
from cpkit.pki.leaves import (
    ADMIN,
    KUBELET_CONF,
    LEAVES,
    NodeIdentity,
    embedded_credentials,
    held_paths,
    node_files,
    super_admin,
)
from tests.unit.cases import cases

DAY = dt.timedelta(days=1)
NODE = NodeIdentity(
    name="cp1",
    address="10.0.0.11",
    endpoint_host="api.example.org",
    endpoint_port=6443,
    service_address="10.96.0.1",
    dns_domain="cluster.local",
    extra_sans=("10.0.0.99",),
    key_type="ecdsa-p256",
    leaf_days=365,
)
SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
ADMINS = "kubeadm:cluster-admins"

Files = Mapping[str, str]


@pytest.fixture(scope="module")
def authorities() -> Authorities:
    return new_authorities(key_type="ecdsa-p256", ca_days=3650)


@pytest.fixture(scope="module")
def other() -> Authorities:
    return new_authorities(key_type="ecdsa-p256", ca_days=3650)


@pytest.fixture(scope="module")
def files(authorities: Authorities) -> Files:
    return generate_files(NODE, authorities, {})


def generate_files(node: NodeIdentity, authorities: Authorities, held: Files) -> Files:
    return {file.path: file.content for file in node_files(node, authorities, held)}


def leaf(files: Files, name: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(files[f"{PKI}/{name}.crt"].encode())


def subject(certificate: x509.Certificate) -> tuple[str, str]:
    """Common name and organization."""
    values = {attribute.oid: str(attribute.value) for attribute in certificate.subject}
    return values[NameOID.COMMON_NAME], values.get(NameOID.ORGANIZATION_NAME, "")


def sans(certificate: x509.Certificate) -> set[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return set()
    return {str(name.value) for name in names}


def changed(before: Files, after: Files) -> set[str]:
    return {path for path in after if before.get(path) != after[path]}


# Contents. Names, organizations and usages are those of `kubeadm init`.

MEMBER_SANS = {"localhost", "cp1", "10.0.0.11", "127.0.0.1", "::1"}


@cases(
    ("name", "common_name", "organization", "usages", "authority"),
    [
        ("apiserver", "kube-apiserver", "", {SERVER}, "kubernetes"),
        ("apiserver-kubelet-client", "kube-apiserver-kubelet-client", "", {CLIENT}, "kubernetes"),
        ("apiserver-etcd-client", "kube-apiserver-etcd-client", "", {CLIENT}, "etcd-ca"),
        ("front-proxy-client", "front-proxy-client", "", {CLIENT}, "front-proxy-ca"),
        ("healthcheck-client", "cpkit-healthcheck-client", "", {CLIENT}, "kubernetes"),
        ("controller-manager", "system:kube-controller-manager", "", {SERVER, CLIENT}, "kubernetes"),
        ("scheduler", "system:kube-scheduler", "", {SERVER, CLIENT}, "kubernetes"),
        ("etcd/server", "cp1", "", {SERVER, CLIENT}, "etcd-ca"),
        ("etcd/peer", "cp1", "", {SERVER, CLIENT}, "etcd-ca"),
        ("etcd/healthcheck-client", "kube-etcd-healthcheck-client", "", {CLIENT}, "etcd-ca"),
        ("kubelet", "system:node:cp1", "system:nodes", {SERVER, CLIENT}, "kubernetes"),
    ],
)
def test_a_certificate_has_the_contents_that_kubeadm_gives_it(
    files: Files, name: str, common_name: str, organization: str, usages: set[object], authority: str
) -> None:
    certificate = leaf(files, name)
    assert subject(certificate) == (common_name, organization)
    assert set(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == usages
    assert certificate.issuer.rfc4514_string() == f"CN={authority}"
    key_usage = certificate.extensions.get_extension_for_class(x509.KeyUsage)
    assert key_usage.critical
    assert (key_usage.value.digital_signature, key_usage.value.key_encipherment) == (True, True)
    assert (key_usage.value.key_cert_sign, key_usage.value.crl_sign) == (False, False)
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_a_worker_has_its_own_certificate_and_no_ca_key(authorities: Authorities) -> None:
    worker = generate_files(replace(NODE, name="wk1", role="worker"), authorities, {})
    assert set(worker) == {f"{PKI}/ca.crt", f"{PKI}/kubelet.crt", f"{PKI}/kubelet.key", KUBELET_CONF}
    assert subject(leaf(worker, "kubelet")) == ("system:node:wk1", "system:nodes")
    assert sans(leaf(worker, "kubelet")) == {"wk1", "10.0.0.11"}


def test_the_table_above_lists_every_certificate(files: Files) -> None:
    assert {path for path in files if path.endswith(".crt") and not path.endswith("ca.crt")} == {
        f"{PKI}/{name}.crt" for name in LEAVES
    }
    assert len(LEAVES) == 11


def test_the_api_servers_certificate_has_every_name_of_the_api(files: Files) -> None:
    assert sans(leaf(files, "apiserver")) == {
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
        "localhost",
        "cp1",
        "10.96.0.1",
        "10.0.0.11",
        "127.0.0.1",
        "api.example.org",
        "10.0.0.99",
    }


def test_etcd_certificates_have_only_the_members_own_names(files: Files) -> None:
    assert sans(leaf(files, "etcd/server")) == sans(leaf(files, "etcd/peer")) == MEMBER_SANS


def test_ip_addresses_are_no_dns_names(files: Files) -> None:
    names = leaf(files, "apiserver").extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert ip_address("10.0.0.99") in names.get_values_for_type(x509.IPAddress)
    assert "10.0.0.99" not in names.get_values_for_type(x509.DNSName)


def test_every_certificate_is_signed_by_its_issuer(files: Files) -> None:
    for name in LEAVES:
        certificate = leaf(files, name)
        folder = "etcd/ca" if certificate.issuer.rfc4514_string() == "CN=etcd-ca" else "ca"
        folder = "front-proxy-ca" if certificate.issuer.rfc4514_string() == "CN=front-proxy-ca" else folder
        certificate.verify_directly_issued_by(leaf(files, folder))


def test_every_key_belongs_to_its_certificate_and_to_no_other(files: Files) -> None:
    keys = [key_from_pem(files[f"{PKI}/{name}.key"]).public_key() for name in LEAVES]
    assert keys == [leaf(files, name).public_key() for name in LEAVES]
    assert len({der(key) for key in keys}) == len(LEAVES)


def der(key: object) -> bytes:
    assert isinstance(key, ec.EllipticCurvePublicKey | rsa.RSAPublicKey)
    return key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def test_etcd_owns_its_keys_and_keys_are_readable_by_their_owner_alone(authorities: Authorities) -> None:
    written = node_files(NODE, authorities, {})
    assert {file.path for file in written if file.owner == "etcd"} == {f"{PKI}/etcd/server.key", f"{PKI}/etcd/peer.key"}
    assert {file.owner for file in written} == {"root", "etcd"}
    secret = {file.path for file in written if "PRIVATE KEY" in file.content or "key-data" in file.content}
    assert secret
    assert {file.mode for file in written if file.path in secret | {ENCRYPTION}} == {"0600"}


def test_service_kubeconfigs_name_files_and_admin_conf_embeds_its_certificate(files: Files) -> None:
    for name in ("controller-manager", "scheduler"):
        user = YAML(typ="safe").load(files[f"/etc/kubernetes/{name}.kubeconfig"])["users"][0]["user"]
        assert user == {"client-certificate": f"{PKI}/{name}.crt", "client-key": f"{PKI}/{name}.key"}
    admin = YAML(typ="safe").load(files[ADMIN])
    assert set(admin["users"][0]["user"]) == {"client-certificate-data", "client-key-data"}
    assert admin["clusters"][0]["cluster"]["server"] == "https://api.example.org:6443"


def test_a_super_admin_certificate_is_valid_for_a_day_and_on_no_node(authorities: Authorities, files: Files) -> None:
    certificate = x509.load_pem_x509_certificate(embedded_credentials(super_admin(NODE, authorities))[0].encode())
    assert subject(certificate) == ("kubernetes-super-admin", "system:masters")
    assert certificate.not_valid_after_utc - dt.datetime.now(dt.UTC) <= DAY
    assert not any("super-admin" in path for path in files)


# Reuse of existing files.


def test_existing_files_are_not_changed(authorities: Authorities, files: Files) -> None:
    held = {path: files[path] for path in held_paths()}
    assert changed(files, generate_files(NODE, authorities, held)) == set()


def test_every_written_path_is_known_in_advance(files: Files) -> None:
    configs = {
        f"/etc/kubernetes/{name}" for name in ("controller-manager.kubeconfig", "scheduler.kubeconfig", "kubelet.conf")
    }
    assert set(files) == {*held_paths(), SIGNING, *configs}


def test_a_new_name_reissues_only_the_api_servers_certificate_and_keeps_its_key(
    authorities: Authorities, files: Files
) -> None:
    after = generate_files(replace(NODE, extra_sans=("10.0.0.99", "api2.example.org")), authorities, files)
    assert changed(files, after) == {f"{PKI}/apiserver.crt"}
    assert sans(leaf(after, "apiserver")) - sans(leaf(files, "apiserver")) == {"api2.example.org"}
    assert leaf(after, "apiserver").public_key() == leaf(files, "apiserver").public_key()


def test_a_name_removed_from_the_inventory_is_removed_from_the_certificate(
    authorities: Authorities, files: Files
) -> None:
    after = generate_files(replace(NODE, extra_sans=()), authorities, files)
    assert changed(files, after) == {f"{PKI}/apiserver.crt"}
    assert "10.0.0.99" not in sans(leaf(after, "apiserver"))


def test_an_expired_certificate_is_reissued(authorities: Authorities, files: Files) -> None:
    key = key_from_pem(files[f"{PKI}/scheduler.key"])
    expired = issue(authorities.cluster, Profile("system:kube-scheduler"), key=key, days=0)
    held = {**files, f"{PKI}/scheduler.crt": expired.public_bytes(serialization.Encoding.PEM).decode()}
    after = generate_files(NODE, authorities, held)
    assert changed(held, after) == {f"{PKI}/scheduler.crt"}
    assert leaf(after, "scheduler").not_valid_after_utc > dt.datetime.now(dt.UTC) + 364 * DAY


@pytest.mark.parametrize("broken", ["", "-----BEGIN CERTIFICATE-----\n", "not a certificate"])
def test_a_broken_certificate_is_reissued_for_its_key(authorities: Authorities, files: Files, broken: str) -> None:
    held = {**files, f"{PKI}/etcd/peer.crt": broken}
    after = generate_files(NODE, authorities, held)
    assert changed(held, after) == {f"{PKI}/etcd/peer.crt"}
    assert leaf(after, "etcd/peer").public_key() == leaf(files, "etcd/peer").public_key()


@pytest.mark.parametrize("broken", ["", "-----BEGIN EC PRIVATE KEY-----\n"])
def test_a_broken_key_is_replaced_with_its_certificate(authorities: Authorities, files: Files, broken: str) -> None:
    held = {**files, f"{PKI}/etcd/peer.key": broken}
    after = generate_files(NODE, authorities, held)
    assert changed(held, after) == {f"{PKI}/etcd/peer.crt", f"{PKI}/etcd/peer.key"}


def test_a_certificate_that_does_not_match_its_key_is_reissued(authorities: Authorities, files: Files) -> None:
    held = {**files, f"{PKI}/scheduler.key": files[f"{PKI}/controller-manager.key"]}
    after = generate_files(NODE, authorities, held)
    assert changed(held, after) == {f"{PKI}/scheduler.crt"}


def test_certificates_of_another_ca_are_replaced(other: Authorities, files: Files) -> None:
    after = generate_files(NODE, other, files)
    assert {f"{PKI}/{name}.crt" for name in LEAVES} | {ADMIN} <= changed(files, after)


def test_an_admin_conf_of_another_ca_is_replaced(authorities: Authorities, other: Authorities, files: Files) -> None:
    held = {**files, ADMIN: generate_files(NODE, other, {})[ADMIN]}
    after = generate_files(NODE, authorities, held)
    assert after[ADMIN] not in (held[ADMIN], files[ADMIN])
    assert changed(held, after) == {ADMIN}


def test_a_new_endpoint_changes_the_server_in_admin_conf_and_keeps_its_certificate(
    authorities: Authorities, files: Files
) -> None:
    after = generate_files(replace(NODE, endpoint_host="vip.example.org"), authorities, files)
    assert changed(files, after) == {ADMIN, KUBELET_CONF, f"{PKI}/apiserver.crt"}
    before_user, after_user = (YAML(typ="safe").load(text[ADMIN])["users"] for text in (files, after))
    assert before_user == after_user


# Several nodes, lifetimes and keys.


def test_two_nodes_share_the_cas_and_no_other_key(authorities: Authorities, files: Files) -> None:
    second = generate_files(replace(NODE, name="cp2", address="10.0.0.12"), authorities, {})
    same = {path for path in files if files[path] == second[path]}
    assert same == {*SHARED_FILES, SIGNING, BACKUP_KEY, f"{PKI}/sa.pub"}


def test_lifetimes_are_as_configured(authorities: Authorities, files: Files) -> None:
    now = dt.datetime.now(dt.UTC)
    for authority in (authorities.cluster, authorities.etcd, authorities.front_proxy):
        assert abs(authority.certificate.not_valid_after_utc - now - 3650 * DAY) < DAY
        assert authority.certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        assert authority.certificate.extensions.get_extension_for_class(x509.KeyUsage).value.key_cert_sign
    for name in LEAVES:
        assert abs(leaf(files, name).not_valid_after_utc - now - 365 * DAY) < DAY


def test_a_certificate_never_outlives_its_ca() -> None:
    short = new_authorities(key_type="ecdsa-p256", ca_days=30)
    files = generate_files(NODE, short, {})
    expiry = {name: leaf(files, name).not_valid_after_utc for name in LEAVES}
    assert set(expiry.values()) == {
        authority.certificate.not_valid_after_utc for authority in (short.cluster, short.etcd, short.front_proxy)
    }


def test_a_certificate_is_valid_on_a_node_whose_clock_is_a_little_behind(files: Files) -> None:
    assert leaf(files, "apiserver").not_valid_before_utc <= dt.datetime.now(dt.UTC) - dt.timedelta(minutes=4)


def test_the_key_type_is_configurable() -> None:
    for kind, made, size in (("ecdsa-p256", ec.EllipticCurvePrivateKey, 256), ("rsa-2048", rsa.RSAPrivateKey, 2048)):
        key = new_key(kind)
        assert isinstance(key, made)
        assert key.key_size == size


def test_a_key_of_an_unsupported_type_is_refused() -> None:
    from cryptography.hazmat.primitives.asymmetric import ed25519

    foreign = ed25519.Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with pytest.raises(ValueError, match="neither ECDSA nor RSA"):
        key_from_pem(foreign.decode())


# Adoption of existing CAs.


def test_empty_nodes_get_new_cas() -> None:
    assert adopt_authorities({"cp1": {}, "cp2": {}}, started=False) is None


def test_the_cas_of_one_node_are_given_to_all(authorities: Authorities) -> None:
    adopted = adopt_authorities({"cp1": {}, "cp2": authorities.files(), "cp3": {}}, started=True)
    assert adopted is not None
    assert adopted.files() == authorities.files()


@pytest.mark.parametrize("started", [True, False])
def test_nodes_of_different_clusters_are_never_merged(
    authorities: Authorities, other: Authorities, *, started: bool
) -> None:
    with pytest.raises(Refused) as refusal:
        adopt_authorities({"cp1": authorities.files(), "cp2": {}, "cp3": other.files()}, started=started)
    assert "cp1" in str(refusal.value)
    assert "cp3" in str(refusal.value)
    assert "cp2" not in str(refusal.value)
    assert refusal.value.hint


@cases("path", SHARED_FILES)
def test_one_different_shared_file_is_refused_by_name(authorities: Authorities, other: Authorities, path: str) -> None:
    with pytest.raises(Refused, match=f"cp2 and cp1 have different {path}"):
        adopt_authorities({"cp1": authorities.files(), "cp2": {path: other.files()[path]}}, started=False)


@cases("missing", SHARED_FILES)
def test_incomplete_cas_are_replaced_only_if_etcd_has_never_started(authorities: Authorities, missing: str) -> None:
    partial = {path: content for path, content in authorities.files().items() if path != missing}
    assert adopt_authorities({"cp1": partial, "cp2": {}}, started=False) is None
    with pytest.raises(Refused, match=missing):
        adopt_authorities({"cp1": partial, "cp2": partial}, started=True)


def test_a_started_cluster_that_lost_its_cas_gets_no_new_ones() -> None:
    with pytest.raises(Refused, match="etcd has data"):
        adopt_authorities({"cp1": {}, "cp2": {}}, started=True)


def test_a_missing_shared_file_is_restored_from_another_node(authorities: Authorities) -> None:
    partial = {path: content for path, content in authorities.files().items() if path != SERVICE_ACCOUNT_KEY}
    adopted = adopt_authorities({"cp1": partial, "cp2": authorities.files()}, started=True)
    assert adopted is not None
    assert adopted.files() == authorities.files()


@pytest.mark.parametrize("broken", ["not a certificate", "the certificate of another"])
def test_a_broken_ca_is_refused_naming_the_node_and_the_file(
    authorities: Authorities, other: Authorities, broken: str
) -> None:
    held = authorities.files()
    held[f"{PKI}/etcd/ca.crt"] = other.etcd.certificate_pem if "another" in broken else broken
    with pytest.raises(Refused, match=r"cp2: .*etcd/ca\.crt"):
        adopt_authorities({"cp2": held}, started=True)


def test_cas_are_the_same_after_being_written_and_read(authorities: Authorities) -> None:
    assert Authorities.from_files(authorities.files()).files() == authorities.files()


def test_two_clusters_never_share_a_secret(authorities: Authorities, other: Authorities) -> None:
    mine, theirs = authorities.files(), other.files()
    assert not {path for path in mine if mine[path] == theirs[path]}


def test_secrets_are_encrypted_with_a_new_key_and_plaintext_can_still_be_read(authorities: Authorities) -> None:
    body = YAML(typ="safe").load(authorities.encryption)
    (resources,) = body["resources"]
    assert resources["resources"] == ["secrets"]
    assert [next(iter(provider)) for provider in resources["providers"]] == ["secretbox", "identity"]
