"""Issue and compare certificates and keys."""

import os
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
Signable = x509.Certificate | x509.CertificateSigningRequest
OTHER_CA = "is signed by another CA"
CLOCK_TOLERANCE = timedelta(days=1)  # a node's clock may be behind this machine's


def new_key(kind: str) -> PrivateKey:
    """Generate a key of a type such as `ecdsa-p256` or `rsa-2048`."""
    if kind == "ecdsa-p256":
        return ec.generate_private_key(ec.SECP256R1())
    return rsa.generate_private_key(public_exponent=65537, key_size=int(kind.removeprefix("rsa-")))


def new_signing_key(secret: str = "") -> str:
    """Generate an Ed25519 key in PEM format. With a secret, the key is derived from it deterministically."""
    form, plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    derive = HKDF(hashes.SHA256(), 32, salt=None, info=b"cpkit backup.key").derive
    seed = derive(secret.encode()) if secret else os.urandom(32)
    key = ed25519.Ed25519PrivateKey.from_private_bytes(seed)
    return key.private_bytes(serialization.Encoding.PEM, form, plain).decode()


def key_to_pem(key: PrivateKey) -> str:
    """Serialize a key in the traditional OpenSSL format, as kubeadm does."""
    form, plain = serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, form, plain).decode()


def public_to_pem(key: PrivateKey) -> str:
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return key.public_key().public_bytes(serialization.Encoding.PEM, form).decode()


def key_from_pem(pem: str) -> PrivateKey:
    key = serialization.load_pem_private_key(pem.encode(), password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError("the key is neither ECDSA nor RSA")  # noqa: TRY004
    return key


def signing_key_from_pem(pem: str) -> ed25519.Ed25519PrivateKey:
    """Parse a backup signing key; raise ValueError if the text is anything else."""
    try:
        key = serialization.load_pem_private_key(pem.encode(), password=None)
    except (TypeError, UnsupportedAlgorithm) as error:  # the key is encrypted or of an unknown type
        raise ValueError(str(error)) from error
    if not isinstance(key, ed25519.Ed25519PrivateKey):
        raise ValueError("a signing key must be an Ed25519 key")  # noqa: TRY004 - the file's content is wrong
    return key


def certificate_to_pem(certificate: Signable) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def certificate_from_pem(pem: str) -> x509.Certificate | None:
    """Return the first certificate in PEM text, or None."""
    try:
        return x509.load_pem_x509_certificate(pem.encode())
    except ValueError:
        return None


def load_pair(context: ssl.SSLContext, pem: str) -> None:
    """Load a certificate and key into a TLS context without writing the key to disk."""
    file = os.memfd_create("pem", os.MFD_CLOEXEC)
    try:
        os.write(file, pem.encode())
        context.load_cert_chain(f"/proc/self/fd/{file}")
    finally:
        os.close(file)


@dataclass(frozen=True)
class Authority:
    """A signing CA, plus the other certificates that its clients trust during a rotation.

    These include its own certificate, cross-signed by the previous CA.
    """

    certificate: x509.Certificate
    key: PrivateKey
    also: tuple[x509.Certificate, ...] = ()

    @property
    def certificate_pem(self) -> str:
        return certificate_to_pem(self.certificate)

    @property
    def bundle_pem(self) -> str:
        """All trusted certificates, starting with the signing one."""
        return "".join(map(certificate_to_pem, (self.certificate, *self.also)))

    @property
    def key_pem(self) -> str:
        return key_to_pem(self.key)

    def with_chain(self, leaf: x509.Certificate) -> str:
        """Return the leaf followed by the cross-signed CA, for clients that trust only the previous CA."""
        cross_signed = [other for other in self.also if other.public_key() == self.certificate.public_key()]
        return "".join(map(certificate_to_pem, (leaf, *cross_signed)))

    @classmethod
    def from_pem(cls, certificate: str, key: str) -> "Authority":
        """Parse a bundle and the key of its first certificate; raise ValueError if they do not match."""
        first, *others = x509.load_pem_x509_certificates(certificate.encode())
        authority = cls(first, key_from_pem(key), tuple(others))
        if authority.certificate.public_key() != authority.key.public_key():
            raise ValueError("the private key does not match the certificate")
        return authority


@dataclass(frozen=True)
class Profile:
    """A certificate's subject, SANs and extended key usages."""

    common_name: str
    organization: str = ""
    sans: tuple[str, ...] = ()
    server: bool = False
    client: bool = True

    @property
    def roles(self) -> str:
        return " and ".join(word for word, holds in (("server", self.server), ("client", self.client)) if holds)


def new_authority(common_name: str, *, key_type: str, days: int) -> Authority:
    """Create a self-signed CA with the subject, usages and SAN that kubeadm gives it."""
    key, name = new_key(key_type), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    now = datetime.now(UTC)
    certificate = (
        _builder(name, name, key.public_key(), now - CLOCK_TOLERANCE, now + timedelta(days=days))
        .add_extension(key_usage(signs=True), critical=True)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(common_name)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    return Authority(certificate, key)


def cross_sign(certificate: x509.Certificate, by: Authority) -> x509.Certificate:
    """Reissue a CA's certificate with the same subject and key, signed by another CA."""
    begin, end = by.certificate.not_valid_before_utc, by.certificate.not_valid_after_utc
    end = min(certificate.not_valid_after_utc, end)
    builder = _builder(certificate.subject, by.certificate.subject, certificate.public_key(), begin, end)
    for extension in certificate.extensions:
        builder = builder.add_extension(extension.value, critical=extension.critical)
    return builder.add_extension(_issuer_key(by), critical=False).sign(by.key, hashes.SHA256())


def issue(
    authority: Authority, profile: Profile, *, key: PrivateKey, days: int, now: datetime | None = None
) -> x509.Certificate:
    """Issue a leaf certificate, which never outlives its CA."""
    return _issue(authority, subject_of(profile), leaf_extensions(profile), key, days, now or datetime.now(UTC))


def issue_again(authority: Authority, old: x509.Certificate, *, key: PrivateKey, days: int) -> x509.Certificate:
    """Issue a leaf certificate with the subject and extensions of an existing one."""
    key_ids = x509.AuthorityKeyIdentifier | x509.SubjectKeyIdentifier
    extensions = [(ext.value, ext.critical) for ext in old.extensions if not isinstance(ext.value, key_ids)]
    return _issue(authority, old.subject, extensions, key, days, datetime.now(UTC))


def _issue(
    authority: Authority,
    subject: x509.Name,
    extensions: list[tuple[x509.ExtensionType, bool]],
    key: PrivateKey,
    days: int,
    now: datetime,
) -> x509.Certificate:
    end = min(now + timedelta(days=days), authority.certificate.not_valid_after_utc)
    builder = _builder(subject, authority.certificate.subject, key.public_key(), now - CLOCK_TOLERANCE, end)
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical=critical)
    return builder.add_extension(_issuer_key(authority), critical=False).sign(authority.key, hashes.SHA256())


def _builder(
    subject: x509.Name, issuer: x509.Name, key: CertificatePublicKeyTypes, begin: datetime, end: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
    )


def _issuer_key(authority: Authority) -> x509.AuthorityKeyIdentifier:
    try:
        identifier = authority.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
    except x509.ExtensionNotFound:  # a user-provided CA may have none
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier.value)


def leaf_extensions(profile: Profile) -> list[tuple[x509.ExtensionType, bool]]:
    """Return the extensions for a leaf certificate or its CSR, with their critical flags."""
    usages = [(profile.server, ExtendedKeyUsageOID.SERVER_AUTH), (profile.client, ExtendedKeyUsageOID.CLIENT_AUTH)]
    extensions: list[tuple[x509.ExtensionType, bool]] = [
        (key_usage(signs=False), True),
        (x509.ExtendedKeyUsage([usage for holds, usage in usages if holds]), False),
        (x509.BasicConstraints(ca=False, path_length=None), True),
    ]
    if profile.sans:
        extensions.append((x509.SubjectAlternativeName(list(map(general_name, profile.sans))), False))
    return extensions


def key_usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        key_encipherment=True,
        key_cert_sign=signs,
        crl_sign=False,
        content_commitment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def subject_of(profile: Profile) -> x509.Name:
    subject = [x509.NameAttribute(NameOID.COMMON_NAME, profile.common_name)]
    if profile.organization:
        subject.insert(0, x509.NameAttribute(NameOID.ORGANIZATION_NAME, profile.organization))
    return x509.Name(subject)


def general_name(san: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(san))
    except ValueError:
        return x509.DNSName(san)


def is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def misfit(certificate: x509.Certificate, profile: Profile, authority: Authority, key: PrivateKey) -> str:
    """Return why a leaf certificate must be reissued, or "" if it is valid for this CA, key and profile."""
    if not is_issued_by(certificate, authority.certificate):
        return OTHER_CA
    if not certificate.not_valid_before_utc <= datetime.now(UTC) < certificate.not_valid_after_utc:
        return "is expired or not yet valid"
    if certificate.public_key() != key.public_key():
        return "does not match its key"
    return difference(profile_of(certificate), profile)


def profile_of(certificate: Signable) -> Profile:
    subject = {attribute.oid: str(attribute.value) for attribute in certificate.subject}
    try:
        usages = list(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        usages = []
    return Profile(
        common_name=subject.get(NameOID.COMMON_NAME, ""),
        organization=subject.get(NameOID.ORGANIZATION_NAME, ""),
        sans=sans_of(certificate),
        server=ExtendedKeyUsageOID.SERVER_AUTH in usages,
        client=ExtendedKeyUsageOID.CLIENT_AUTH in usages,
    )


def sans_of(certificate: Signable) -> tuple[str, ...]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return (*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress)))


def difference(held: Profile, wanted: Profile) -> str:
    """Describe how a certificate differs from the wanted profile, or return "" if it does not."""
    if held.common_name != wanted.common_name:
        return f"has the common name {held.common_name or '(none)'} instead of {wanted.common_name}"
    if held.organization != wanted.organization:
        return f"has the organization {held.organization or '(none)'} instead of {wanted.organization or '(none)'}"
    if missing := _only_in(wanted.sans, held.sans):
        return f"lacks the SAN {', '.join(missing)}"
    if surplus := _only_in(held.sans, wanted.sans):
        return f"has the SAN {', '.join(surplus)}, which is not in the inventory"
    if held.roles != wanted.roles:
        return f"has the key usage {held.roles or '(none)'} instead of {wanted.roles}"
    return ""


def _only_in(sans: Sequence[str], others: Sequence[str]) -> list[str]:
    known = set(map(general_name, others))
    return [str(name.value) for name in map(general_name, sans) if name not in known]
