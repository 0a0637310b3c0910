"""Sign a backup's manifest, which contains the checksums of its other objects.

Backups are encrypted to a public key, so anyone with write access to the backup location can create one. Each cluster
therefore has a signing key on its control-plane nodes, and the inventory lists the public key.
"""

import json
from base64 import b64decode, b64encode

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_ssh_public_key

from cpkit.pki.certificates import signing_key_from_pem

CHANGING = ("verified", "proven")  # not signed: earlier releases update these in the manifest after each check


def public_half(signing_key: str) -> str:
    """Return the public key for a PEM private key, as `ssh-ed25519 AAAA…`."""
    return signing_key_from_pem(signing_key).public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


def sign(manifest: bytes, signing_key: str) -> bytes:
    """Sign a manifest in its stored form."""
    signature = b64encode(signing_key_from_pem(signing_key).sign(_statement(manifest))).decode()
    return (json.dumps({"signer": public_half(signing_key), "signature": signature}, indent=2) + "\n").encode()


def signer_of(manifest: bytes, signature: bytes) -> str:
    """Return the public key that signed a manifest, or "" if the signature is not valid for it."""
    try:
        fields = json.loads(signature)
        key = load_ssh_public_key(fields["signer"].encode())
        if isinstance(key, Ed25519PublicKey):
            key.verify(b64decode(fields["signature"]), _statement(manifest))
            return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, InvalidSignature, UnsupportedAlgorithm):
        pass
    return ""


def _statement(manifest: bytes) -> bytes:
    fields = {name: value for name, value in json.loads(manifest).items() if name not in CHANGING}
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
