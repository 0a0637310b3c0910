"""Decrypt Ansible Vault values with the passwords from the user's own Ansible configuration."""

import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

USERS_CONFIG = os.environ.get("ANSIBLE_CONFIG")  # read before cpkit points it to the playbooks' ansible.cfg
HIDDEN = "********"
MARKS = (b"$ANSIBLE_VAULT", b"!vault")
LOCKED = (
    "is encrypted with ansible-vault, and no configured password decrypts it; "
    "set ANSIBLE_VAULT_PASSWORD_FILE, or vault_password_file in your ansible.cfg, to the password file"
)


@cache
def vault_ids() -> tuple[str, ...]:
    """Return the user's vault password files, in the format of `--vault-id`."""
    from ansible.config.manager import ConfigManager

    ours = os.environ.pop("ANSIBLE_CONFIG", "")
    os.environ |= {"ANSIBLE_CONFIG": USERS_CONFIG} if USERS_CONFIG else {}
    try:
        settings = ConfigManager()
    finally:
        os.environ["ANSIBLE_CONFIG"] = ours
    file = settings.get_config_value("DEFAULT_VAULT_PASSWORD_FILE")
    configured = [*settings.get_config_value("DEFAULT_VAULT_IDENTITY_LIST"), *([f"default@{file}"] if file else [])]
    sources = [(label or "default", file) for label, _, file in (vault_id.rpartition("@") for vault_id in configured)]
    # No prompts: every play of a run would ask again.
    return tuple(f"{label}@{Path(file).expanduser().absolute()}" for label, file in sources if file != "prompt")


def open_vaults(loader: Any) -> None:
    """Give the vault passwords to Ansible's loader. Inside ansible-playbook, they are already loaded."""
    from ansible.errors import AnsibleError
    from ansible.parsing.vault import VaultSecretsContext, get_file_vault_secret

    if not VaultSecretsContext.current(optional=True):
        secrets = []
        for label, _, file in (vault_id.partition("@") for vault_id in vault_ids()):
            with suppress(AnsibleError):  # it is an error only once a value needs this password
                secret = get_file_vault_secret(filename=file, vault_id=label, loader=loader)
                secret.load()
                secrets.append((label, secret))
        VaultSecretsContext.initialize(VaultSecretsContext(secrets))
    loader.set_vault_secrets(VaultSecretsContext.current().secrets)


def decrypted(value: Any, *, whole: bool) -> Iterator[str]:
    """Yield every decrypted string in a value. `whole` means that the entire file was encrypted."""
    from ansible.parsing.vault import EncryptedString

    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from decrypted(item, whole=whole)
    elif (isinstance(value, EncryptedString) or (whole and value is not None)) and not is_locked(value):
        yield from (str(value), str(value).strip(), repr(str(value))[1:-1])  # the forms in which it may be printed


def is_locked(value: object) -> bool:
    """Whether a value is encrypted and no known password decrypts it."""
    from ansible.errors import AnsibleError

    try:
        str(value)
    except AnsibleError:
        return True
    return False


def hide(text: str, secrets: Collection[str]) -> str:
    """Hide secrets in a text. A short secret is hidden only if it is the whole text, or it would match too often."""
    for secret in sorted(secrets, key=len, reverse=True):
        if (secret and text == secret) or len(secret) > 3:
            text = text.replace(secret, HIDDEN)
    return text
