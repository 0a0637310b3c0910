"""Parse and write the API servers' EncryptionConfiguration, and plan the rotation of its key."""

import base64
import hmac
import io
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from cpkit.errors import Refused

PROVIDER = "secretbox"


def new_secret() -> str:
    return base64.b64encode(secrets.token_bytes(32)).decode()


def encryption_configuration(secret: str) -> str:
    """Return the configuration for a new cluster, which encrypts Secrets with secretbox."""
    return f"""\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources:
      - secrets
    providers:
      - secretbox:
          keys:
            - name: key1
              secret: {secret}
      - identity: {{}}
"""


@dataclass(frozen=True)
class Key:
    name: str
    secret: str = field(repr=False)

    @property
    def fingerprint(self) -> str:
        """Identifies the key without revealing it. Nodes compute the same value."""
        return hmac.new(self.secret.encode(), b"fingerprint", "sha256").hexdigest()[:16]


@dataclass(frozen=True)
class Configuration:
    keys: tuple[Key, ...]  # the first one encrypts
    resources: tuple[str, ...]
    providers: tuple[str, ...]
    rest: str = field(repr=False)  # the file without these keys
    others: frozenset[str] = frozenset()  # names of other providers' keys, which only decrypt

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(key.name for key in self.keys)


def parse_encryption(text: str) -> Configuration:
    """Parse a configuration; raise ValueError with the reason if its key cannot be rotated."""
    keys: set[tuple[Key, ...]] = set()
    resources: dict[str, None] = {}
    providers: dict[str, None] = {}
    others: set[str] = set()
    for entry in _load(text)["resources"]:
        (first, settings), *rest = [item for provider in entry["providers"] for item in provider.items()]
        if first != PROVIDER:
            raise ValueError(f"it encrypts with {first}, and cpkit can rotate only {PROVIDER} keys")
        keys.add(tuple(Key(str(key["name"]), str(key["secret"])) for key in settings["keys"]))
        resources |= dict.fromkeys(map(str, entry["resources"]))
        providers |= dict.fromkeys([first, *(str(name) for name, _ in rest)])
        for _, other in rest:  # a KMS provider has a name but no keys
            named = [other, *other.get("keys", ())] if other else []
            others |= {str(item["name"]) for item in named if "name" in item}
    if len(keys) != 1 or keys == {()}:
        raise ValueError("its resources are encrypted with different keys")
    if unsupported := [name for name in resources if "*" in name or "." in name]:
        raise ValueError(f"it covers {unsupported[0]}, and cpkit can re-encrypt only resources in the core API group")
    return Configuration(keys.pop(), tuple(resources), tuple(providers), with_keys(text, ()), frozenset(others))


def with_keys(text: str, keys: Sequence[Key]) -> str:
    """Return the configuration with its keys replaced."""
    body = _load(text)
    for entry in body["resources"]:
        entry["providers"][0][PROVIDER]["keys"] = [{"name": key.name, "secret": key.secret} for key in keys]
    return _dump(body)


def without_kms(text: str) -> str:
    """Return the configuration without KMS providers, for an API server that cannot reach the cluster's KMS."""
    if "kms:" not in text:
        return text
    body = _load(text)
    for entry in body["resources"]:
        entry["providers"] = [item for item in entry["providers"] if "kms" not in item] or [{"identity": {}}]
    return _dump(body)


def _dump(body: Any) -> str:
    stream, yaml = io.StringIO(), YAML()
    yaml.indent(mapping=2, sequence=4, offset=2)
    yaml.dump(body, stream)
    return stream.getvalue()


def _load(text: str) -> Any:
    try:
        body = YAML().load(text)
        if body["kind"] != "EncryptionConfiguration" or not all(entry["providers"] for entry in body["resources"]):
            raise ValueError("it is not a valid EncryptionConfiguration")
    except (YAMLError, KeyError, TypeError) as error:
        raise ValueError(f"it cannot be parsed: {type(error).__name__}") from error
    return body


@dataclass(frozen=True)
class KeyRotation:
    new: Key
    old: tuple[Key, ...]
    begun: bool  # an earlier run started this rotation

    def wanted(self, stage: str) -> tuple[Key, ...]:
        """Return the keys that a node has at the end of a stage."""
        return {"add": (*self.old, self.new), "promote": (self.new, *self.old), "drop": (self.new,)}[stage]

    def done(self, stage: str, names: Sequence[str]) -> bool:
        """Return whether a node with these keys has completed a stage."""
        return {
            "add": self.new.name in names,
            "promote": tuple(names[:1]) == (self.new.name,),
            "drop": tuple(names) == (self.new.name,),
        }[stage]


def plan_key_rotation(nodes: Mapping[str, Configuration], target: str = "") -> KeyRotation:
    """Plan a new rotation, or resume one from the keys on the nodes. Refuse if the nodes are inconsistent.

    `target` is the name of the new key in an unfinished run. Without it, the key with the highest number is the new
    one.
    """
    keys: dict[str, Key] = {}
    hint = "See: cpkit encryption status. Nothing was changed."
    first = next(iter(nodes.values()))
    for node, held in nodes.items():
        for key in held.keys:
            if keys.setdefault(key.name, key) != key:
                raise Refused(f"encryption key {key.name} differs from that on other nodes", node=node, hint=hint)
        if (held.rest, held.resources) != (first.rest, first.resources):
            raise Refused("the encryption configuration differs from that on other nodes", node=node, hint=hint)
    if target not in keys and len(keys) == 1:
        number = max(0, *map(_number, [*keys, *first.others])) + 1
        return KeyRotation(Key(f"key{number}", new_secret()), tuple(keys.values()), begun=False)
    new = keys.get(target) or keys[max(keys, key=_number)]
    if target not in keys and [_number(name) for name in keys].count(_number(new.name)) > 1:
        raise Refused(f"cannot determine which of {', '.join(keys)} is the newest encryption key", hint=hint)
    return KeyRotation(new, tuple(key for key in keys.values() if key != new), begun=True)


def refuse_other_keys(plan: KeyRotation, nodes: Mapping[str, Configuration]) -> None:
    """Refuse if a node has a key that is not in the plan, which means that another run has changed the keys."""
    for node, held in nodes.items():
        if others := [key.name for key in held.keys if key not in (*plan.old, plan.new)]:
            hint = "Run the same command again."
            raise Refused(f"another run added encryption key {others[0]} after the plan was made", node=node, hint=hint)


def _number(name: str) -> int:
    match = re.fullmatch(r"key(\d+)", name)
    return int(match[1]) if match else -1
