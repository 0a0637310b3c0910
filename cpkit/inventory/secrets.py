"""Recognize the secrets in an inventory, so that they are never printed or silently altered by Jinja."""

import re
from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from typing import Any

from jinja2 import Environment, TemplateSyntaxError, nodes

from cpkit.errors import without_secrets
from cpkit.inventory.vault import HIDDEN, hide

LOGINS = "containerd_registry_logins"
UNSAFE_HINT = 'if it is literal text, write it as !unsafe "…" or encrypt it with ansible-vault encrypt_string'
_SENSITIVE = (
    r"(?:(?<![a-z])(?:pass|pw|sig)|pass(?:word|wd|phrase)|secret|token|signature|(?:secret|access|api)[-_]?key)"
)
_SECRET_NAME = re.compile(rf"(?i){_SENSITIVE}$")
# A secret inside a string, with the text before it: in a URL, as NAME=VALUE, or in a ProxyCommand.
_EMBEDDED = re.compile(
    rf"(?i)(https?://)[^/\s]+(?=@)|((?:{_SENSITIVE}|[?&]key)=|proxy-?auth[ =]|sshpass -p ?)(?:'[^']*'|[^\s&]+)"
    r"|(?<=')[^\s'/:@]+:[^\s'/@]+(?=@(?!sha\d+:))"  # 'user:password@host', as an error quotes it
)
_REFERENCE = re.compile(r"""\w+(?:\.\w+|\[['"][\w-]+['"]\])*""")  # a name, and the keys after it
_URL_LOGIN = re.compile(r"://[^/]*(:.*)?@")  # allows spaces, because it is matched against templates


def may_be_template(text: str) -> bool:
    """Whether Ansible might evaluate a string: Jinja's delimiters start with `{`; `#jinja2:` sets others."""
    return "{" in text or "#" in text


def is_secret(name: object) -> bool:
    """Whether a variable, flag or key is named like a secret."""
    return bool(_SECRET_NAME.search(str(name)))


def redact(text: str, encrypted: Collection[str]) -> str:
    """Remove credentials and decrypted Ansible Vault values from a text."""
    text = without_secrets(hide(text, encrypted))
    return _EMBEDDED.sub(lambda match: f"{match[1] or match[2] or ''}{HIDDEN}", text)


def shown(name: str, value: Any, encrypted: Collection[str]) -> Any:
    """Return a variable's value with its secrets hidden."""
    if is_secret(name) and value != "" and not isinstance(value, bool):
        return HIDDEN
    if isinstance(value, dict):
        return {key: shown(key, item, encrypted) for key, item in value.items()}
    if isinstance(value, list):
        return [shown(name, item, encrypted) for item in value]
    text = redact(str(value), encrypted)
    return value if text == str(value) else text


def sources(variables: Mapping[str, Any], name: str) -> Iterator[tuple[Any, bool]]:
    """Yield every scalar that a variable is built from, following templates, and whether it holds a secret."""
    from ansible.template import is_trusted_as_template

    pending, visited = [(variables[name], is_secret(name) or name == LOGINS)], set()
    while pending:
        value, secret = pending.pop()
        if (id(value), secret) in visited:
            continue
        visited.add((id(value), secret))
        if isinstance(value, dict):
            pending += [(item, secret or is_secret(key)) for key, item in value.items()]
        elif isinstance(value, list):
            pending += [(item, secret) for item in value]
        elif is_trusted_as_template(value) and may_be_template(value):
            secret = secret or bool(_EMBEDDED.search(value) or _URL_LOGIN.search(value))
            pending += [(used, secret or is_secret(key)) for key, used in _references(value, variables)]
            yield value, secret
        elif not isinstance(value, Mapping):  # hostvars would evaluate every variable of every host
            yield value, secret


def _references(template: str, variables: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each variable in a template; for `a.b` and `a['b']`, only that entry."""
    for reference in _REFERENCE.findall(template):
        words = re.findall(r"[\w-]+", reference)
        while words:
            names = [words.pop(0)]
            if names[0] not in variables:
                continue
            value = variables[names[0]]
            while words and isinstance(value, dict) and words[0] in value:
                names.append(words.pop(0))
                value = value[names[-1]]
            yield next(filter(is_secret, names), names[0]), value


def altered_secrets(variables: Mapping[str, Any], name: str) -> Iterator[str]:
    """Yield the secrets in a variable that Ansible would treat as templates by accident."""
    from ansible.template import is_trusted_as_template

    for value, secret in sources(variables, name):
        if secret and is_trusted_as_template(value) and _is_accidental_template(str(value)):
            yield value


@lru_cache(maxsize=1024)  # most hosts have the same variables
def _is_accidental_template(text: str) -> bool:
    """Whether Jinja would reject a string, or change it without inserting anything: `a{%b`, `a{#b#}c`, `a{{1}}b`."""
    header = text.startswith("#jinja2:")
    if not header and not re.search("{[{%#]", text):
        return False
    jinja = Environment()  # noqa: S701 - it renders nothing
    try:
        tokens = [*jinja.lex(text)]
        inserts = jinja.parse(text).find(nodes.Name)
    except TemplateSyntaxError:
        return True
    kinds = {kind for _, kind, token in tokens if token.strip()}
    escapes = "raw_begin" in kinds or any(kind == "string" and may_be_template(token) for _, kind, token in tokens)
    return not inserts and (header or not (escapes or ("string" in kinds and "data" not in kinds)))
