"""Decrypt passphrase-encrypted age files: https://age-encryption.org/v1.

pyrage does this only in memory, and rejects files whose work factor was chosen on a much faster or less busy machine.
"""

import base64
import hmac
import re
from collections.abc import Iterator
from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from cpkit.backup.archive import DamagedBackup, WrongKey

HEADER = re.compile(
    rb"(age-encryption\.org/v1\n-> scrypt (%b{22}) ([1-9]\d)\n(%b{43})\n---) (%b{43})\n" % ((rb"[A-Za-z0-9+/]",) * 3)
)
HEADER_SIZE, NONCE_SIZE, CHUNK_SIZE = 150, 16, (1 << 16) + 16
MAX_WORK = 22  # scrypt work factor that needs 4 GiB; age has the same limit


class Readable(Protocol):
    def read(self, size: int, /) -> bytes: ...


class Writable(Protocol):
    def write(self, data: bytes, /) -> object: ...


def unarmored(text: str) -> bytes:
    """Decode an ASCII-armored age file. Return b"" if the text is not valid."""
    try:
        return base64.b64decode("".join(line for line in text.splitlines() if not line.startswith("-----")))
    except ValueError:
        return b""


def decrypt_with_passphrase(source: Readable, target: Writable, passphrase: str, name: str) -> None:
    """Decrypt a stream. The output must not be used until this returns."""
    header = HEADER.fullmatch(_read(source, HEADER_SIZE))
    if not header:
        raise DamagedBackup(f"{name} is damaged: it lacks the header of a passphrase-encrypted age file")
    work = int(header[3])
    if work > MAX_WORK:
        raise DamagedBackup(f"{name} needs 2^{work} scrypt rounds, more than age's limit of 2^{MAX_WORK}")
    salt, wrapped, mac = (base64.b64decode(field + b"=" * (-len(field) % 4)) for field in header.group(2, 4, 5))
    scrypt = Scrypt(salt=b"age-encryption.org/v1/scrypt" + salt, length=32, n=1 << work, r=8, p=1)
    try:
        secret = scrypt.derive(passphrase.encode())
        file_key = ChaCha20Poly1305(secret).decrypt(bytes(12), wrapped, None)
    except InvalidTag:
        raise WrongKey(f"the passphrase does not decrypt {name}") from None
    if not hmac.compare_digest(hmac.digest(_derive(file_key, b"header"), header[1], "sha256"), mac):
        raise DamagedBackup(f"{name} is damaged: its header was modified")
    cipher = ChaCha20Poly1305(_derive(file_key, b"payload", _read(source, NONCE_SIZE)))
    try:
        for number, (chunk, last) in enumerate(_chunks(source)):
            target.write(cipher.decrypt(number.to_bytes(11, "big") + bytes([last]), chunk, None))
    except InvalidTag:
        raise DamagedBackup(f"{name} is damaged: it was modified or truncated") from None


def _derive(file_key: bytes, purpose: bytes, salt: bytes | None = None) -> bytes:
    return HKDF(SHA256(), 32, salt, purpose).derive(file_key)


def _chunks(source: Readable) -> Iterator[tuple[bytes, bool]]:
    """Yield each encrypted chunk, and whether it is the last."""
    chunk = _read(source, CHUNK_SIZE)
    while chunk:
        following = _read(source, CHUNK_SIZE)
        yield chunk, not following
        chunk = following


def _read(source: Readable, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the stream."""
    data = b""
    while len(data) < size and (more := source.read(size - len(data))):
        data += more
    return data
