"""Create certificate signing requests (CSRs) for an external CA, and validate the certificates that it returns."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import NameOID

from cpkit.pki.authorities import CLUSTER_CA, Held
from cpkit.pki.certificates import (
    certificate_from_pem,
    certificate_to_pem,
    difference,
    is_issued_by,
    key_from_pem,
    key_to_pem,
    leaf_extensions,
    new_key,
    profile_of,
    subject_of,
)
from cpkit.pki.leaves import LEAF_NAMES, Leaf, NodeFile, NodeIdentity, leaves_of, pair_files

REQUESTS = "/var/lib/cpkit/requests"


def request_path(name: str, kind: str) -> str:
    """Return where a node keeps a CSR (`csr`) or its pending private key (`key`)."""
    return f"{REQUESTS}/{name}.{kind}"


def request_paths() -> tuple[str, ...]:
    return tuple(request_path(name, kind) for name in LEAF_NAMES for kind in ("key", "csr"))


def request_files(node: NodeIdentity, held: Held, names: Sequence[str]) -> tuple[NodeFile, ...]:
    """Return a key and a CSR for each named certificate. Existing CSRs that are still correct are kept."""
    files = []
    for leaf in leaves_of(node):
        if leaf.name not in names:
            continue
        request, key = (held.get(request_path(leaf.name, kind), "") for kind in ("csr", "key"))
        if not _is_current(request, key, leaf):
            fresh = new_key(node.key_type)
            builder = x509.CertificateSigningRequestBuilder().subject_name(subject_of(leaf.profile))
            for extension, critical in leaf_extensions(leaf.profile):
                builder = builder.add_extension(extension, critical=critical)
            request, key = certificate_to_pem(builder.sign(fresh, hashes.SHA256())), key_to_pem(fresh)
        files += [
            NodeFile(request_path(leaf.name, "key"), key, "0600"),
            NodeFile(request_path(leaf.name, "csr"), request, "0644"),
        ]
    return tuple(files)


def _is_current(request: str, key: str, leaf: Leaf) -> bool:
    try:
        own = x509.load_pem_x509_csr(request.encode()).public_key() == key_from_pem(key).public_key()
        return own and not request_problem(request, leaf)
    except ValueError:
        return False


def request_problem(request: str, leaf: Leaf) -> str:
    """Describe how a CSR differs from the one that cpkit would create, since a CA may sign whatever it requests."""
    try:
        loaded = x509.load_pem_x509_csr(request.encode())
        asked = _comparable((extension.value, extension.critical) for extension in loaded.extensions)
        if different := difference(profile_of(loaded), leaf.profile):
            return different
    except ValueError:
        return "is not a certificate signing request"
    if not loaded.is_signature_valid:
        return "is not signed with its own key"
    more = loaded.subject != subject_of(leaf.profile) or asked != _comparable(leaf_extensions(leaf.profile))
    return f"requests unexpected privileges, with the subject {loaded.subject.rfc4514_string()}" if more else ""


def _comparable(extensions: Iterable[tuple[x509.ExtensionType, bool]]) -> set[object]:
    """Return extensions in a form that ignores the order of SANs."""
    return {
        (frozenset(value) if isinstance(value, x509.SubjectAlternativeName) else value, critical)
        for value, critical in extensions
    }


def signed_files(node: NodeIdentity, held: Held, signed: Mapping[str, str]) -> tuple[NodeFile, ...]:
    """Pair certificates with their pending keys; raise KeyError or ValueError if a key is missing or mismatched."""
    files: list[NodeFile] = []
    for leaf in leaves_of(node):
        if leaf.name in signed:
            certificate = x509.load_pem_x509_certificate(signed[leaf.name].encode())
            key = held[request_path(leaf.name, "key")]
            if key_from_pem(key).public_key() != certificate.public_key():
                raise ValueError(f"{request_path(leaf.name, 'key')} does not match the certificate")
            files += pair_files(node, leaf, held.get(CLUSTER_CA[0], ""), certificate_to_pem(certificate), key)
    return tuple(files)


def fingerprint(pem: str) -> str:
    certificate = certificate_from_pem(pem)
    return certificate.fingerprint(hashes.SHA256()).hex() if certificate else ""


@dataclass(frozen=True)
class SignedLeaf:
    """A certificate from an external CA, its CSR, and the CAs that the node trusts for it."""

    pem: str
    request: str
    leaf: Leaf
    trusted: str


def find_problems(signed: SignedLeaf) -> list[str]:
    """Return every problem with a certificate from an external CA."""
    certificate = certificate_from_pem(signed.pem)
    return list(_problems(certificate, signed)) if certificate else ["is not a certificate in PEM format"]


def _problems(certificate: x509.Certificate, signed: SignedLeaf) -> Iterator[str]:
    if certificate.public_key() != x509.load_pem_x509_csr(signed.request.encode()).public_key():
        yield "has a different public key than its CSR"
    trusted, algorithm = x509.load_pem_x509_certificates(signed.trusted.encode()), certificate.signature_hash_algorithm
    if isinstance(algorithm, hashes.SHA1 | hashes.MD5):
        yield f"is signed with {algorithm.name}, which Kubernetes and etcd reject"
    elif not any(is_issued_by(certificate, authority) for authority in trusted):
        yield f"is signed by {certificate.issuer.rfc4514_string() or '(none)'}, which is not a trusted CA for it"
    now = datetime.now(UTC)
    if certificate.not_valid_before_utc > now:
        yield f"is not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
    if certificate.not_valid_after_utc <= now:
        yield f"expired at {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    if different := difference(profile_of(certificate), signed.leaf.profile):
        yield different
    yield from _excess_rights(certificate, signed.leaf.profile.organization)


def _excess_rights(certificate: x509.Certificate, organization: str) -> Iterator[str]:
    # Kubernetes treats every organization as a group.
    groups = [str(name.value) for name in certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)]
    if surplus := [group for group in groups if group != organization]:
        yield f"grants membership in the group {', '.join(surplus)}"
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.BasicConstraints) and extension.value.ca:
            yield "is itself a CA"
        if isinstance(extension.value, x509.KeyUsage) and not extension.value.digital_signature:
            yield "lacks the digitalSignature key usage, which TLS requires"
