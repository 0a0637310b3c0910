"""Open what users have encrypted with ansible-vault, as their own Ansible does."""

import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

USERS_CONFIG = os.environ.get("ANSIBLE_CONFIG")  # before cpkit names the settings of its playbooks
HIDDEN = "********"
MARKS = (b"$ANSIBLE_VAULT", b"!vault")
LOCKED = (
    "is encrypted with ansible-vault, and no password that Ansible knows opens it; "
    "name the file with its password in ANSIBLE_VAULT_PASSWORD_FILE, or as vault_password_file in your ansible.cfg"
)


@cache
def vault_ids() -> tuple[str, ...]:
    """Where the user's settings of Ansible keep passwords of vaults, as `--vault-id` takes it."""
    from ansible.config.manager import ConfigManager

    ours = os.environ.pop("ANSIBLE_CONFIG", "")
    os.environ |= {"ANSIBLE_CONFIG": USERS_CONFIG} if USERS_CONFIG else {}
    try:
        settings = ConfigManager()
    finally:
        os.environ["ANSIBLE_CONFIG"] = ours
    file = settings.get_config_value("DEFAULT_VAULT_PASSWORD_FILE")
    named = [*settings.get_config_value("DEFAULT_VAULT_IDENTITY_LIST"), *([f"default@{file}"] if file else [])]
    found = [(label or "default", file) for label, _, file in (vault_id.rpartition("@") for vault_id in named)]
    # No prompts: every play of a run would ask again.
    return tuple(f"{label}@{Path(file).expanduser().absolute()}" for label, file in found if file != "prompt")


def open_vaults(loader: Any) -> None:
    """Give Ansible's loader the passwords; a playbook has them already."""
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
    """Every text in a value that was encrypted; with `whole`, all of it was."""
    from ansible.parsing.vault import EncryptedString

    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from decrypted(each, whole=whole)
    elif (isinstance(value, EncryptedString) or (whole and value is not None)) and not is_locked(value):
        yield from (str(value), str(value).strip(), repr(str(value))[1:-1])  # as templates and messages may have it


def is_locked(value: object) -> bool:
    """Whether a value is encrypted and no known password opens it."""
    from ansible.errors import AnsibleError

    try:
        str(value)
    except AnsibleError:
        return True
    return False


def hide(text: str, secrets: Collection[str]) -> str:
    """A text without what was encrypted; a short secret counts only as a whole, as its letters are everywhere."""
    for secret in sorted(secrets, key=len, reverse=True):
        if (secret and text == secret) or len(secret) > 3:
            text = text.replace(secret, HIDDEN)
    return text
