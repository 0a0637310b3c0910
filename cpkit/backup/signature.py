"""Who wrote a backup: a signature of its manifest, which has the digests of all else.

A backup is encrypted to a public key, so anybody can make one who can write to the store. Each cluster has a signing
key of its own on its control-plane nodes. The inventory names its public half.
"""

import json
from base64 import b64decode, b64encode

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_ssh_public_key,
)

from cpkit.pki.certificates import signing_key_from_pem

CHANGING = ("verified", "proven")  # earlier versions of cpkit write these into the manifest after each check


def public_half(signing_key: str) -> str:
    """The public key of a private one in PEM, as `ssh-ed25519 AAAA…`."""
    return signing_key_from_pem(signing_key).public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


def sign(manifest: bytes, signing_key: str) -> bytes:
    """Sign a manifest, as it is in the store."""
    signature = b64encode(signing_key_from_pem(signing_key).sign(_statement(manifest))).decode()
    return (json.dumps({"signer": public_half(signing_key), "signature": signature}, indent=2) + "\n").encode()


def signer_of(manifest: bytes, signature: bytes) -> str:
    """The public key that has signed a manifest; "" if the signature is not of this manifest."""
    try:
        told = json.loads(signature)
        key = load_ssh_public_key(told["signer"].encode())
        if isinstance(key, Ed25519PublicKey):
            key.verify(b64decode(told["signature"]), _statement(manifest))
            return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, InvalidSignature, UnsupportedAlgorithm):
        pass
    return ""


def _statement(manifest: bytes) -> bytes:
    fields = {name: value for name, value in json.loads(manifest).items() if name not in CHANGING}
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
