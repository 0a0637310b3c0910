"""Backup keys, and encryption in the age format, so that `age --decrypt` can read a backup without cpkit."""

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from cpkit.backup.archive import BackupError, DamagedBackup, Manifest, WrongKey
from cpkit.backup.passphrase import Readable, Writable, decrypt_with_passphrase, unarmored
from cpkit.errors import UsageError

if TYPE_CHECKING:
    from pyrage import ssh, x25519

    Public = x25519.Recipient | ssh.Recipient
    Private = x25519.Identity | ssh.Identity

T = TypeVar("T")
LARGEST_KEY_FILE = 1 << 20
HOW_TO_GENERATE = "To generate a key pair and print its recipient: cpkit backup key FILE"


@dataclass(frozen=True)
class Passphrase:
    text: str = field(repr=False)


@dataclass(frozen=True)
class Recipients:
    """Public keys to encrypt to: `age1…`, or SSH public keys."""

    keys: tuple[str, ...]


@dataclass(frozen=True)
class Identities:
    """Private keys, as the text of an age identity file or of an SSH private key."""

    text: str = field(repr=False)
    name: str  # the file name, for messages


EncryptWith = Passphrase | Recipients | None  # None: not encrypted
DecryptWith = Passphrase | Identities | None


def recipients(lines: Sequence[str]) -> Recipients:
    """Validate public keys, and drop duplicates, comments, and empty lines."""
    keys = tuple(dict.fromkeys(line.strip() for line in lines if line.strip() and not line.strip().startswith("#")))
    for key in keys:
        _parse_recipient(key)
    if not keys:
        raise UsageError("no recipient specified", hint=HOW_TO_GENERATE)
    return Recipients(keys)


def _parse_recipient(key: str) -> "Public":
    import pyrage

    if re.match("age-|-----begin ", key, re.IGNORECASE):
        raise UsageError("this is a private key, not a recipient", hint="The public key begins with age1.")
    try:
        if key.startswith("ssh-"):
            return pyrage.ssh.Recipient.from_str(key)
        return pyrage.x25519.Recipient.from_str(key)
    except pyrage.RecipientError as error:
        shown = repr(key) if key.startswith(("age1", "ssh-")) else "the value"  # it may be part of a private key
        raise UsageError(f"{shown} is not a valid recipient: {error}", hint=HOW_TO_GENERATE) from None


def _parse_identities(identities: Identities) -> "list[Private]":
    import pyrage

    lines = [line.strip() for line in identities.text.splitlines()]
    try:
        if "-----BEGIN " in identities.text:
            return [pyrage.ssh.Identity.from_buffer(identities.text.encode())]
        return [pyrage.x25519.Identity.from_str(line) for line in lines if line and not line.startswith("#")]
    except pyrage.IdentityError as error:
        hint = "Expected lines that begin with AGE-SECRET-KEY-1, or an SSH private key without a passphrase."
        raise UsageError(f"{identities.name} is not a usable private key: {error}", hint=hint) from None


def publics(identities: Identities) -> tuple[str, ...]:
    """Return the recipients for age private keys. pyrage cannot derive them from SSH keys."""
    public_keys = tuple(str(key.to_public()) for key in _parse_identities(identities) if hasattr(key, "to_public"))
    if not public_keys:
        raise UsageError(f"cannot derive the public key from {identities.name}", hint=HOW_TO_GENERATE)
    return public_keys


def read_identities(path: Path) -> Identities:
    identities = Identities(_read(path), str(path))
    if not _parse_identities(identities):
        raise UsageError(f"{path} contains no private key", hint=HOW_TO_GENERATE)
    return identities


def read_recipients(path: Path) -> list[str]:
    return _read(path).splitlines()


def read_passphrase(path: Path) -> Passphrase:
    """Read the first line of a file."""
    text = _read(path).split("\n", 1)[0].rstrip("\r")
    if not text:
        raise UsageError(f"the first line of {path} contains no passphrase")
    return Passphrase(text)


def make_identity(path: Path) -> str:
    """Write a new private key to a new file that only its owner can read, and return the recipient."""
    import pyrage

    identity = pyrage.x25519.Identity.generate()
    recipient = str(identity.to_public())
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    except FileExistsError:
        raise UsageError(f"{path} already exists; not overwritten", hint="Choose another name.") from None
    except OSError as error:
        raise BackupError(f"cannot write {path}: {error.strerror}") from error
    with os.fdopen(descriptor, "w", encoding="ascii") as file:
        file.write(f"# public key: {recipient}\n{identity}\n")
        file.flush()
        os.fsync(file.fileno())
    return recipient


def label(key: str) -> str:
    """Shorten a public key for display. SSH keys are reduced to their type and comment."""
    match = re.match(r"(ssh-\S+) \S+(?: (.+))?", key)
    return f"{match[1]} {match[2] or ''}".strip() if match else key


def _read(path: Path) -> str:
    try:
        with path.expanduser().open("rb") as file:
            data = file.read(LARGEST_KEY_FILE + 1)
        if len(data) > LARGEST_KEY_FILE:
            raise UsageError(f"{path} is too large to be a key file")
        # Windows editors add a byte order mark.
        return data.decode("utf-16" if data[:2] in {b"\xff\xfe", b"\xfe\xff"} else "utf-8-sig")
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from error
    except UnicodeDecodeError:
        raise UsageError(f"{path} is not a text file") from None


def key_to_texts(key: DecryptWith) -> dict[str, str]:
    """Serialize a key for a child process."""
    if key is None:
        return {}
    return {"passphrase": key.text} if isinstance(key, Passphrase) else {"identities": key.text, "name": key.name}


def key_from_texts(texts: Mapping[str, str]) -> DecryptWith:
    if "passphrase" in texts:
        return Passphrase(texts["passphrase"])
    return Identities(texts["identities"], texts["name"]) if texts else None


def encryption_keys(key: Passphrase | Recipients) -> "tuple[list[Public], str]":
    """Return the keys to encrypt to and, for a passphrase, the private key encrypted with that passphrase.

    pyrage encrypts with a passphrase only in memory, so each such backup gets its own key pair.
    """
    import pyrage

    if isinstance(key, Recipients):
        return [_parse_recipient(recipient) for recipient in key.keys], ""
    identity = pyrage.x25519.Identity.generate()
    return [identity.to_public()], pyrage.passphrase.encrypt(str(identity).encode(), key.text, armored=True).decode()


def require_encrypted(manifest: Manifest, key: DecryptWith) -> None:
    """Refuse an unencrypted backup if a key was given. Anyone with write access could have planted it."""
    if key and manifest.encryption == "none":
        hint = "List the other backups with cpkit backup list. If you trust this one, pass --allow-unencrypted."
        raise UsageError(f"{manifest.name} is not encrypted, so anyone could have written it", hint=hint)


def decryption_keys(manifest: Manifest, key: DecryptWith) -> "list[Private]":
    """Return the private keys for a backup. Raise WrongKey for the wrong kind of key or a wrong passphrase."""
    require_encrypted(manifest, key)
    if manifest.encryption == "none":
        return []
    if manifest.encryption == "recipients":
        if isinstance(key, Identities):
            return _parse_identities(key)
        raise WrongKey(f"{manifest.name} is encrypted to {', '.join(manifest.recipients)}", hint="Pass --identity FILE")
    if not isinstance(key, Passphrase):
        raise WrongKey(f"{manifest.name} is encrypted with a passphrase", hint="Pass --passphrase-file FILE")
    identity = BytesIO()
    decrypt_with_passphrase(BytesIO(unarmored(manifest.identity)), identity, key.text, manifest.name)
    return _parse_identities(Identities(identity.getvalue().decode(), manifest.name))


class ChunkReader:
    """Adapts an iterator of chunks to a readable stream."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks, self._rest = iter(chunks), b""

    def read(self, size: int, /) -> bytes:
        while not self._rest:
            chunk = next(self._chunks, None)
            if chunk is None:
                return b""
            self._rest = chunk
        data, self._rest = self._rest[:size], self._rest[size:]
        return data


class _Stream:
    """Records a stream's first error. pyrage keeps only the message, and drops errors in the last write."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self.error: BaseException | None = None

    def read(self, size: int) -> bytes:
        data: bytes = self._call(self._stream.read, size)
        return data

    def write(self, data: bytes) -> int:
        self._call(self._stream.write, data)
        return len(data)

    def flush(self) -> None:
        """Called by pyrage at the end."""

    def _call(self, method: Callable[[Any], T], argument: object) -> T:
        try:
            return method(argument)
        except BaseException as error:
            self.error = self.error or error
            raise


def encrypt(source: Readable, target: Writable, keys: "Sequence[Public]") -> None:
    """Encrypt a stream to public keys; without any, copy it."""
    problem = _convert("encrypt_io", source, target, keys)
    if problem:
        raise BackupError(f"cannot encrypt the backup: {problem}")


def decrypt(source: Readable, target: Writable, keys: "Sequence[Private]", name: str) -> None:
    """Decrypt a stream. The output must not be used until this returns."""
    problem = _convert("decrypt_io", source, target, keys)
    if "no matching keys" in problem.lower():
        hint = "Pass the private key of one of its recipients. To list them: cpkit backup show"
        raise WrongKey(f"the private key does not decrypt {name}", hint=hint)
    if problem:
        raise DamagedBackup(f"{name} is damaged: {problem}")


def _convert(method: str, source: Readable, target: Writable, keys: Sequence[object]) -> str:
    """Run a pyrage function and return its error message. Errors of either stream are raised instead."""
    import pyrage

    if not keys:
        while data := source.read(1 << 20):
            target.write(data)
        return ""
    ends, problem = (_Stream(source), _Stream(target)), ""
    try:
        getattr(pyrage, method)(*ends, keys)
    except (pyrage.EncryptError, pyrage.DecryptError, OSError) as error:
        problem = str(error)
    for end in ends:
        if end.error:
            raise end.error
    if problem.startswith("KeyboardInterrupt"):  # Ctrl-C arrived outside the try block in _Stream
        raise KeyboardInterrupt
    return problem
