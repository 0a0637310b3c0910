"""Parse the certificates that the agent read on a node."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from cpkit.errors import CpkitError
from cpkit.pki.certificates import is_issued_by, profile_of, sans_of
from cpkit.snapshot.model import Certificate, Pem

MOST_CERTIFICATES = 500  # per node, which normally has about 30; each is checked against every CA
EMBEDDED = "#certificate-authority"  # the path suffix of a CA that is embedded in a kubeconfig
Authorities = Mapping[str, list[x509.Certificate]]


def parse_certificates(pems: Iterable[Pem]) -> tuple[Certificate, ...]:
    """Parse a node's certificates. Each CA in a bundle is one entry, and so is an invalid file, with an error."""
    loaded: dict[str, list[x509.Certificate]] = {}
    broken: dict[str, str] = {}
    files = {pem.path: pem for pem in pems}
    for path, pem in files.items():
        try:
            loaded[path] = x509.load_pem_x509_certificates(pem.pem.encode())
        except ValueError as error:
            broken[path] = str(error) or "not a certificate"
    if (count := sum(map(len, loaded.values()))) > MOST_CERTIFICATES:
        largest = max(loaded, key=lambda path: len(loaded[path]))
        message = f"the node has too many certificates ({count}), most of them in {largest}"
        raise CpkitError(message, hint="Remove the unneeded certificates from that file.")
    authorities = {path: bundle for path, bundle in loaded.items() if path.endswith("ca.crt")}
    return tuple(
        _describe(files[path], certificate, authorities)
        for path, bundle in loaded.items()
        for certificate in (bundle if path in authorities or path.endswith(EMBEDDED) else bundle[:1])
    ) + tuple(Certificate(path, "", "", "", "", 0, 0, error=error) for path, error in broken.items())


def parse_served_certificates(pems: Mapping[str, str]) -> dict[str, Certificate]:
    served = {}
    for name, pem in pems.items():
        with suppress(ValueError):
            served[name] = _describe(Pem("", pem), x509.load_pem_x509_certificate(pem.encode()), {})
    return served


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
    # Search the certificate's own file first, because two files can contain the same CA.
    for candidate in sorted(authorities, key=lambda name: name != path):
        for authority in authorities[candidate]:
            if is_issued_by(certificate, authority):
                return candidate, authority.fingerprint(hashes.SHA256()).hex()
    return "", ""
