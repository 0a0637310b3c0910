"""Parse the certificates that the agent read on a node."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from cpkit.errors import CpkitError
from cpkit.pki.certificates import is_issued_by, profile_of, sans_of
from cpkit.snapshot.model import Certificate, Pem

MOST_CERTIFICATES = 500  # per node, which normally has about 30; each is checked against every CA
EMBEDDED = "#certificate-authority"  # ends the path of a CA that a kubeconfig embeds
Authorities = Mapping[str, list[x509.Certificate]]


def parse_certificates(pems: Iterable[Pem]) -> tuple[Certificate, ...]:
    """Parse the certificates of a node; a bundle of CAs counts as several, an unreadable file as one with an error."""
    loaded: dict[str, list[x509.Certificate]] = {}
    broken: dict[str, str] = {}
    files = {pem.path: pem for pem in pems}
    for path, pem in files.items():
        try:
            loaded[path] = x509.load_pem_x509_certificates(pem.pem.encode())
        except ValueError as error:
            broken[path] = str(error) or "not a certificate"
    if (count := sum(map(len, loaded.values()))) > MOST_CERTIFICATES:
        most = max(loaded, key=lambda path: len(loaded[path]))
        raise CpkitError(f"it has {count} certificates, most of them in {most}", hint="Look at that file.")
    authorities = {path: found for path, found in loaded.items() if path.endswith("ca.crt")}
    return tuple(
        _describe(files[path], certificate, authorities)
        for path, found in loaded.items()
        for certificate in (found if path in authorities or path.endswith(EMBEDDED) else found[:1])
    ) + tuple(Certificate(path, "", "", "", "", 0, 0, error=error) for path, error in broken.items())


def parse_served_certificates(pems: Mapping[str, str]) -> dict[str, Certificate]:
    found = {}
    for name, pem in pems.items():
        with suppress(ValueError):
            found[name] = _describe(Pem("", pem), x509.load_pem_x509_certificate(pem.encode()), {})
    return found


def _describe(pem: Pem, certificate: x509.Certificate, authorities: Authorities) -> Certificate:
    signed_by, signer = _find_signer(pem.path, certificate, authorities)
    return Certificate(
        path=pem.path,
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        serial=f"{certificate.serial_number:x}",
        fingerprint=certificate.fingerprint(hashes.SHA256()).hex(),
        not_before=certificate.not_valid_before_utc.timestamp(),
        not_after=certificate.not_valid_after_utc.timestamp(),
        sans=sans_of(certificate),
        authority=pem.path in authorities or pem.path.endswith(EMBEDDED),
        key=pem.key,
        signed_by=signed_by,
        signer=signer,
        profile=profile_of(certificate),
    )


def _find_signer(path: str, certificate: x509.Certificate, authorities: Authorities) -> tuple[str, str]:
    """Return the file of the CA that signed a certificate, and that CA's fingerprint."""
    # A CA is looked for in its own file first, for two files may hold the same one.
    for candidate in sorted(authorities, key=lambda name: name != path):
        for authority in authorities[candidate]:
            if is_issued_by(certificate, authority):
                return candidate, authority.fingerprint(hashes.SHA256()).hex()
    return "", ""
