"""Turn options into backup locations and keys, for every command that takes or reads a backup."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from cpkit.cli.console import echo, read_secret
from cpkit.errors import UsageError

if TYPE_CHECKING:
    from cpkit.backup.archive import Manifest
    from cpkit.backup.catalog import Trust
    from cpkit.backup.keys import DecryptWith, EncryptWith
    from cpkit.inventory.spec import ClusterSpec


PASSPHRASE_LENGTH = 8


def store_location_of(option: str, spec: "ClusterSpec | None") -> str:
    """Return the backup location from --store, or else from the inventory."""
    location = option or (spec.backup_store if spec else "")
    if not location:
        raise UsageError(
            "no backup location specified", hint="Pass --store STORE, or set backup_store in the inventory."
        )
    return location if ":" in location else str(Path(location).expanduser().absolute())


def trust_of(spec: "ClusterSpec | None") -> "Trust":
    from cpkit.backup.catalog import Trust

    return Trust(spec.backup_signers if spec else (), lambda text: echo(f"▲ {text}", err=True))


def encryption_wanted(
    configured: Sequence[str],
    recipient: Sequence[str] | None = None,
    recipients_file: Path | None = None,
    *,
    passphrase: bool = False,
    passphrase_file: Path | None = None,
    no_encrypt: bool = False,
) -> "EncryptWith":
    """Read the encryption key that the options select. The default is the inventory's recipients."""
    from cpkit.backup import keys

    public, secret = bool(recipient or recipients_file), passphrase or passphrase_file is not None
    if sum((public, secret, no_encrypt)) > 1:
        raise UsageError("recipients, a passphrase, and --no-encrypt are mutually exclusive")
    if no_encrypt:
        return None
    if passphrase_file:
        return keys.read_passphrase(passphrase_file)
    if passphrase:
        return keys.Passphrase(_ask_passphrase(new=True))
    recipients = configured
    if public:
        recipients = [*(recipient or ()), *(keys.read_recipients(recipients_file) if recipients_file else ())]
    if not recipients:
        raise UsageError(
            "no encryption key specified, and a backup contains all of the cluster's secrets",
            hint="Generate a key with `cpkit backup key FILE` and set backup_recipients in the inventory, or pass\n"
            "  --recipient, --passphrase, or --no-encrypt.",
        )
    return keys.recipients(recipients)


def decryption_wanted(
    backups: "Sequence[Manifest]", identity: Path | None, passphrase_file: Path | None
) -> "DecryptWith":
    """Read the decryption key for these backups. Prompt for a passphrase if one is needed and none was given."""
    from cpkit.backup import keys

    if identity and passphrase_file:
        raise UsageError("--identity and --passphrase-file are mutually exclusive")
    if identity:
        return keys.read_identities(identity)
    if passphrase_file:
        return keys.read_passphrase(passphrase_file)
    if any(backup.encryption == "passphrase" for backup in backups) and sys.stdin.isatty():
        return keys.Passphrase(_ask_passphrase(new=False))
    return None


def key_for(manifest: "Manifest", key: "DecryptWith", *, allow_unencrypted: bool) -> "DecryptWith":
    """Return the key for this backup, or None for an unencrypted backup that the user accepts."""
    return None if allow_unencrypted and manifest.encryption == "none" else key


def _ask_passphrase(*, new: bool) -> str:
    text = read_secret("passphrase", "Pass --passphrase-file FILE.", twice=new)
    if new and len(text) < PASSPHRASE_LENGTH:
        raise UsageError(f"the passphrase is shorter than {PASSPHRASE_LENGTH} characters")
    return text
