"""The files of a node after each stage of a CA rotation, for every choice of CAs."""

from collections.abc import Callable, Mapping
from functools import cache
from itertools import combinations

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from cpkit.layout.paths import ENCRYPTION, PKI
from cpkit.pki.authorities import SERVICE_ACCOUNT_PUBLIC, SIGNING, Authorities, new_authorities
from cpkit.pki.ca_rotation import (
    CA_NAMES,
    FILES,
    ROTATION,
    STAGES,
    CaSuccession,
    Name,
    Stage,
    begin_ca_rotation,
    fingerprint,
    resume_ca_rotation,
)
from cpkit.pki.certificates import Authority
from cpkit.pki.leaves import ADMIN, LEAVES, NodeIdentity, embedded_credentials, node_files, rotation_files
from tests.unit.cases import cases

NODE = NodeIdentity("cp1", "10.0.0.11", "vip", 6443, "10.96.0.1", "cluster.local", (), "ecdsa-p256", 365)
CHOICES = [names for count in range(1, 5) for names in combinations(CA_NAMES, count)]
CAS: tuple[Name, ...] = CA_NAMES[:3]
SIGNED: Mapping[Name, set[str]] = {
    "cluster": {
        "apiserver",
        "apiserver-kubelet-client",
        "healthcheck-client",
        "controller-manager",
        "scheduler",
        "kubelet",
    },
    "etcd": {"apiserver-etcd-client", "etcd/server", "etcd/peer", "etcd/healthcheck-client"},
    "front_proxy": {"front-proxy-client"},
    "service_account": set(),
}


@pytest.fixture(scope="module")
def old() -> Authorities:
    return new_authorities(key_type="ecdsa-p256", ca_days=3650)


Rotated = tuple[CaSuccession, dict[str, dict[str, str]]]


@cache
def new_succession(old: Authorities, names: tuple[Name, ...]) -> CaSuccession:
    return begin_ca_rotation(old, names, key_type="ecdsa-p256", ca_days=3650)


def ca(authorities: Authorities, name: str) -> Authority:
    authority: Authority = getattr(authorities, name)
    return authority


def write_stage(succession: CaSuccession, stage: Stage, held: Mapping[str, str]) -> dict[str, str]:
    """Return the files of a node after a stage, as the playbook writes them."""
    handed = succession.files(stage)
    authorities = Authorities.from_files({**held, **handed})
    return {**held, **{file.path: file.content for file in rotation_files(NODE, authorities, held, handed)}}


@pytest.fixture(scope="module")
def before(old: Authorities) -> dict[str, str]:
    """The files of a node before a rotation."""
    return {file.path: file.content for file in node_files(NODE, old, {})}


@pytest.fixture(scope="module")
def rotate(old: Authorities, before: dict[str, str]) -> Callable[[tuple[Name, ...]], Rotated]:
    """Return a function that gives the files of a node before a rotation, under "", and after each stage."""

    @cache
    def rotate_once(names: tuple[Name, ...]) -> Rotated:
        succession, files = new_succession(old, names), {"": before}
        for earlier, stage in zip(("", *STAGES), STAGES, strict=False):
            files[stage] = write_stage(succession, stage, files[earlier])
        return succession, files

    return rotate_once


def bundle(files: Mapping[str, str], path: str) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(files[path].encode())


@pytest.mark.parametrize("names", CHOICES, ids=", ".join)
def test_each_stage_changes_exactly_the_files_it_should(
    rotate: Callable[[tuple[Name, ...]], Rotated], names: tuple[Name, ...]
) -> None:
    succession, files = rotate(names)
    for earlier, stage in zip(("", *STAGES), STAGES, strict=False):
        changed = {path for path in files[stage] if files[stage][path] != files[earlier].get(path)}
        mine = {path for name in names for path in FILES[name]} | {SIGNING, ADMIN}
        leaves = {f"{PKI}/{leaf}.{kind}" for name in names for leaf in SIGNED[name] for kind in ("crt", "key")}
        assert {path for path in changed if not path.startswith(ROTATION)} <= mine | leaves
        assert ENCRYPTION not in succession.files(stage)
        assert Authorities.from_files(files[stage]).files() == succession.at(stage).files()
    for name in set(names) & set(CAS):
        first, second = ca(succession.old, name).certificate, ca(succession.new, name).certificate
        (cross_signed,) = ca(succession.new, name).also
        assert [bundle(files[stage], FILES[name][0]) for stage in STAGES] == [
            [first, second, cross_signed],
            [second, first, cross_signed],
            [second],
        ]
        assert first.subject == second.subject
        assert identifier(first) != identifier(second)
    if "service_account" in names:
        keys = [files[stage][SERVICE_ACCOUNT_PUBLIC].count("BEGIN PUBLIC KEY") for stage in STAGES]
        assert keys == [2, 2, 1]
        assert files["issue"][FILES["service_account"][1]] == files["distrust"][FILES["service_account"][1]]
        assert files["trust"][FILES["service_account"][1]] == files[""][FILES["service_account"][1]]


@cases("names", CHOICES)
def test_certificates_are_reissued_with_new_keys_only_in_the_issue_stage(
    rotate: Callable[[tuple[Name, ...]], Rotated], names: tuple[Name, ...]
) -> None:
    _, files = rotate(names)
    held, trusting, issued, final = (files[stage] for stage in ("", *STAGES))
    renewed = {leaf for name in names for leaf in SIGNED[name]}
    for leaf in LEAVES:
        for path in (f"{PKI}/{leaf}.crt", f"{PKI}/{leaf}.key"):
            assert trusting[path] == held[path]
            assert (issued[path] != held[path]) == (leaf in renewed)
        assert final[f"{PKI}/{leaf}.key"] == issued[f"{PKI}/{leaf}.key"]
        assert bundle(final, f"{PKI}/{leaf}.crt") == bundle(issued, f"{PKI}/{leaf}.crt")[:1]
    pairs = [embedded_credentials(files[ADMIN]) for files in (held, trusting, issued, final)]
    assert pairs[0] == pairs[1]
    assert (pairs[1] != pairs[2]) == ("cluster" in names)
    assert pairs[2][0].startswith(pairs[3][0])
    assert pairs[2][1] == pairs[3][1]
    assert len(bundle(trusting, SIGNING)) == len(bundle(issued, SIGNING)) == 1


@cases("names", CHOICES)
def test_certificates_verify_with_the_old_ca_until_distrust_and_with_the_new_one_from_issue(
    rotate: Callable[[tuple[Name, ...]], Rotated], names: tuple[Name, ...]
) -> None:
    succession, files = rotate(names)
    for name in set(names) & set(CAS):
        generations = {"old": ca(succession.old, name), "new": ca(succession.new, name)}
        for stage in STAGES:
            for leaf in SIGNED[name]:
                chain = bundle(files[stage], f"{PKI}/{leaf}.crt")
                accepted_by = {
                    generation
                    for generation, authority in generations.items()
                    if verifies(chain, authority.certificate)
                }
                assert accepted_by == {"trust": {"old"}, "issue": {"old", "new"}, "distrust": {"new"}}[stage], leaf


def verifies(chain: list[x509.Certificate], trusted: x509.Certificate) -> bool:
    """Return whether the first certificate chains to a CA, directly or through one of the others."""
    first, *others = chain
    return is_signed(first, trusted) or any(is_signed(first, other) and is_signed(other, trusted) for other in others)


def is_signed(certificate: x509.Certificate, by: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(by)
    except InvalidSignature:
        return False
    return True


def identifier(certificate: x509.Certificate) -> bytes:
    return certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest


@pytest.mark.parametrize("names", CHOICES, ids=", ".join)
def test_a_rotation_can_be_resumed_from_any_node_at_any_stage(
    old: Authorities, before: dict[str, str], names: tuple[Name, ...]
) -> None:
    succession = new_succession(old, names)
    whole = {stage: succession.files(stage) for stage in STAGES}
    for stage in STAGES:
        again = resume_ca_rotation({**before, **whole[stage]}, names)
        assert {stage: again.files(stage) for stage in STAGES} == whole, stage
        assert again.fingerprints == succession.fingerprints, stage
        assert all(fingerprint(old, name) != mark for name, mark in again.fingerprints.items()), stage


def test_cas_that_an_earlier_rotation_left_trusted_stay_trusted_until_distrust(old: Authorities) -> None:
    interrupted = new_succession(old, ("cluster", "service_account")).at("issue")
    succession = new_succession(interrupted, ("cluster", "service_account"))
    assert [len(succession.at(stage).cluster.also) + 1 for stage in STAGES] == [5, 5, 1]
    assert [len(succession.at(stage).also_verifies) + 1 for stage in STAGES] == [3, 3, 1]


def test_a_bundle_that_begins_with_another_key_is_not_trusted(old: Authorities) -> None:
    other = new_authorities(key_type="ecdsa-p256", ca_days=10)
    mixed = {**old.files(), SERVICE_ACCOUNT_PUBLIC: other.files()[SERVICE_ACCOUNT_PUBLIC]}
    assert Authorities.from_files(mixed).files() == old.files()
    with pytest.raises(ValueError, match=r"/ca\.crt: the private key does not match"):
        Authorities.from_files(
            {**old.files(), FILES["cluster"][0]: other.cluster.certificate_pem + old.cluster.bundle_pem}
        )
