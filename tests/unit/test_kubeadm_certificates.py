"""Certificates of kubeadm's are renewed with all that the old ones say, and nothing else in their files changes."""

import base64
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from cpkit.layout.kubeadm import KUBEADM
from cpkit.pki.authorities import CLUSTER_CA, ETCD_CA, FRONT_PROXY_CA, ca_file_of
from cpkit.pki.certificates import (
    Authority,
    Profile,
    certificate_to_pem,
    issue,
    key_from_pem,
    key_to_pem,
    new_authority,
    new_key,
    profile_of,
)
from cpkit.pki.kubeadm import KUBELET, PRIVATE_KEY, kubeadm_paths, renewed_files
from cpkit.pki.leaves import NodeIdentity, Renewal, embedded_credentials, key_path, kubeconfig, leaf_path

Files = dict[str, str]
NODE = NodeIdentity("cp1", "192.0.2.11", "api", 6443, "10.96.0.1", "cluster.local", (), "rsa-2048", 365)
# Nothing that cpkit would give a certificate.
PROFILE = Profile("somebody", "a-group", ("api.example.org", "192.0.2.99"), server=True, client=False)
ALL = Renewal(everything=True)


def made(age: int = 0) -> Files:
    """Return the files of a node, whose leaves were issued so many days ago, for a year."""
    files, begin = Files(), datetime.now(UTC) - timedelta(days=age)
    for paths in (CLUSTER_CA, ETCD_CA, FRONT_PROXY_CA):
        authority = new_authority("ca", key_type="ecdsa-p256", days=3650)
        files |= dict(zip(paths, (authority.certificate_pem, authority.key_pem), strict=True))
    for name in KUBEADM.leaves:
        path, key = leaf_path(name), new_key("ecdsa-p256")
        ca_file = ca_file_of(path)
        signer = Authority.from_pem(files[ca_file], files[key_path(ca_file)])
        leaf, secret = certificate_to_pem(issue(signer, PROFILE, key=key, days=365, now=begin)), key_to_pem(key)
        if name.endswith(".conf"):
            files[path] = kubeconfig(
                server="https://api.example.org",
                authority="certificate-authority: ca.crt",
                user="one",
                credentials=f"client-certificate-data: {encode(leaf)}\n      client-key-data: {encode(secret)}",
            )
        elif name == KUBELET:
            files[path] = leaf + secret
        else:
            files |= {path: leaf, key_path(path): secret}
    return files


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def pair(files: Files, name: str) -> tuple[x509.Certificate, str]:
    """Return a certificate and its key."""
    path = leaf_path(name)
    leaf, key = embedded_credentials(files[path]) if name.endswith(".conf") else (files[path], files[key_path(path)])
    return x509.load_pem_x509_certificate(leaf.encode()), "".join(PRIVATE_KEY.findall(key))


@pytest.fixture(scope="module")
def held() -> Files:
    return made()


def test_every_certificate_says_what_it_said(held: Files) -> None:
    assert held.keys() == {*kubeadm_paths()}
    renewed = held | {file.path: file.content for file in renewed_files(NODE, held, held, ALL)}
    for name in (name for name in KUBEADM.leaves if name != KUBELET):
        (old, _), (new, key) = pair(held, name), pair(renewed, name)
        assert new.serial_number != old.serial_number
        assert (profile_of(new), new.subject) == (PROFILE, old.subject)
        assert new.public_key() == key_from_pem(key).public_key()
        new.verify_directly_issued_by(x509.load_pem_x509_certificate(held[ca_file_of(leaf_path(name))].encode()))


def test_a_kubeconfig_keeps_all_but_its_credentials(held: Files) -> None:
    path = leaf_path("scheduler.conf")
    (file,) = renewed_files(NODE, held, held, Renewal(only=frozenset({"scheduler.conf"})))
    assert (file.path, file.mode) == (path, ""), "its mode stays"
    old, new = held[path].splitlines(), file.content.splitlines()
    changed = [one.split(":")[0].strip() for one, other in zip(old, new, strict=True) if one != other]
    assert changed == ["client-certificate-data", "client-key-data"]


def test_what_is_good_for_long_is_kept_and_what_expires_soon_is_not(held: Files) -> None:
    assert renewed_files(NODE, held, held, Renewal()) == ()
    soon = made(age=300)
    assert {file.path for file in renewed_files(NODE, soon, soon, Renewal())} == {
        path for name in KUBEADM.leaves if name != KUBELET for path in (leaf_path(name), key_path(leaf_path(name)))
    }


def test_a_kubelet_gets_a_certificate_only_when_it_can_no_longer_renew_its_own() -> None:
    expired = made(age=400)
    (file,) = [entry for entry in renewed_files(NODE, expired, expired, Renewal()) if entry.path == leaf_path(KUBELET)]
    certificate, key = pair({file.path: file.content}, KUBELET)
    assert certificate.not_valid_after_utc > datetime.now(UTC)
    assert certificate.public_key() == key_from_pem(key).public_key()
