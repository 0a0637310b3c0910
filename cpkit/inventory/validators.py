"""Validators for the values of inventory variables. Each returns the value, or raises ValueError."""

import re
from ipaddress import IPv4Address, IPv4Network, ip_address
from typing import Annotated, Any
from urllib.parse import urlsplit

from pydantic import (
    AfterValidator,
    ValidationInfo,
)

from cpkit.layout.catalog import find_layout
from cpkit.layout.native import NATIVE

MAX_PORT = 65535
API_PORT = 6443
STORES = "an absolute path, sftp://user@host/path or s3://bucket/prefix?endpoint=https://…&region=…"
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.IGNORECASE)
_NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*")
_NAME_LENGTH = 253


def written(value: object) -> object:
    """A network as text or as itself; a bare number would be taken for an address."""
    if isinstance(value, bool | int | float | bytes):
        raise ValueError(f"{value!r} is not an IPv4 network, for example 10.96.0.0/12")  # noqa: TRY004 - pydantic collects these
    return value


def minor_text(value: object) -> object:
    """A minor as text; bare, YAML takes 1.40 for the number 1.4."""
    if isinstance(value, int | float):
        raise ValueError(f'{value!r} is a number; write the minor in quotes, as "1.36"')  # noqa: TRY004 - pydantic collects these
    if isinstance(value, str) and value and not re.fullmatch(r"[0-9]+\.[0-9]+", value):
        raise ValueError(f"{value!r} is not a minor version, for example 1.36")
    return value


def node_name(text: str) -> str:
    """The name of a machine, which is also its Node's."""
    if not _NODE_NAME.fullmatch(text):
        raise ValueError(f"{text!r} cannot name a node; use a-z, 0-9, - and . as in host names")
    return text


def is_member_url(text: str) -> bool:
    """Whether cpkit can ask an etcd there: by TLS, and not by IPv6."""
    return bool(re.fullmatch(r"https://[A-Za-z0-9.-]+:[0-9]+", text))


def member_url(text: str) -> str:
    """Where an etcd serves its clients."""
    if not is_member_url(text):
        raise ValueError(f"{text!r} is not https://HOST:PORT")
    parse_endpoint(text.removeprefix("https://"))
    return text


def dns_name(text: str) -> str:
    """A name as DNS has them."""
    labels = text.split(".")
    digits = labels[-1].isdigit()  # such a name is meant as an address
    if len(text) > _NAME_LENGTH or digits or not all(_LABEL.fullmatch(label) for label in labels):
        raise ValueError(f"{text!r} is no DNS name")
    return text


def name_or_address(text: str) -> str:
    """What a certificate may be issued for: a DNS name, with or without a wildcard, or an IP address."""
    try:
        return str(ip_address(text))
    except ValueError:
        pass
    try:
        return dns_name(text.removeprefix("*.")) and text
    except ValueError:
        raise ValueError(f"{text!r} is neither a DNS name nor an IP address") from None


def require_prefix(network: IPv4Network, prefixes: range) -> IPv4Network:
    """A network of a size that its use allows."""
    if network.prefixlen not in prefixes:
        raise ValueError(f"{network} must be between a /{prefixes[0]} and a /{prefixes[-1]}")
    return network


def audit_policy(text: str) -> str:
    """An audit policy in YAML, judged by its first lines; empty for none."""
    if text and not re.search(r"^kind:\s*Policy\s*$", text, re.MULTILINE):
        raise ValueError("must be the text of an audit policy, with a line `kind: Policy`")
    return text


def is_address(text: object) -> bool:
    """Whether a text is an IPv4 address."""
    try:
        return isinstance(text, str) and bool(IPv4Address(text))
    except ValueError:
        return False


def parse_endpoint(text: str) -> tuple[str, int]:
    """HOST or HOST:PORT as its parts; the host is an IPv4 address or a DNS name."""
    if "/" in text:
        address = text.partition("//")[2].partition("/")[0] or "192.0.2.100:6443"
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: leave out what a URL has, as https://; write {address}")
    if text.startswith("[") or text.count(":") > 1:
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: IPv6 is not supported")
    host, colon, port = text.partition(":")
    if not colon:
        port = str(API_PORT)
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= MAX_PORT):
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: a port is 1 to {MAX_PORT}")
    try:
        return str(IPv4Address(host)), int(port)
    except ValueError:
        pass
    try:
        return dns_name(host), int(port)
    except ValueError:
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: {host!r} is neither an IPv4 address nor a name") from None


def store_location(text: str) -> str:
    """Where backups are kept: an absolute path, or the URL of a store; empty for nowhere."""
    # urlsplit misses a password with a slash, as AWS keys have, and quotes one with brackets in its error.
    if re.match(r"\w+://(?![^/:]*@[^/:]*:/)[^/?[]*:(?!\d+/).+@", text) or (parts := urlsplit(text)).password:
        raise ValueError("must hold no password: SSH keys and the usual settings of AWS are used")
    if parts.scheme in ("", "file"):
        if text and (parts.netloc or not parts.path.startswith(("/", "~"))):
            raise ValueError(f"must be {STORES}")
    elif parts.scheme not in ("sftp", "s3") or not parts.hostname:
        raise ValueError(f"must be {STORES}")
    elif parts.scheme == "sftp" and parts.path in ("", "/"):
        raise ValueError("must name a directory")
    return text


def is_managed(info: ValidationInfo) -> bool:
    """Whether the spec that is being validated describes a cpkit-managed cluster."""
    return find_layout(info.data.get("cluster_layout", NATIVE.name)).managed


def data_directory(text: str, info: ValidationInfo) -> str:
    """A directory that the hardening of etcd's unit does not hide; a static Pod of kubeadm's sees any."""
    hidden = re.match("/(home|root|run/user|tmp|var/tmp|dev|proc|sys)(?=/|$)", text)
    if hidden and is_managed(info):
        mount = f"to use that disk, mount {text} at /var/lib/etcd (mount --bind, and in /etc/fstab)"
        raise ValueError(f"must not be in {hidden.group()}, which etcd's service does not see; {mount}")
    return text


def recipient(text: str) -> str:
    """A public key that backups are encrypted to."""
    if not re.fullmatch(r"age1[02-9ac-hj-np-z]{58}|ssh-(ed25519|rsa) [A-Za-z0-9+/=]+( .*)?", text):
        raise ValueError("is no recipient, as age1…; make one with: cpkit backup key FILE")
    return text


def typed_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Fields of a component's configuration, which does not start with the text 'true' in place of a boolean."""
    gates = fields.get("featureGates")
    for name, value in (fields | (gates if isinstance(gates, dict) else {})).items():
        if isinstance(value, str) and value.lower() in {"true", "false"}:
            raise ValueError(f"has the text {value!r} in {name}; write {value.lower()}, without quotes")
    return fields


def login(fields: dict[str, str]) -> dict[str, str]:
    """A name and a password for a registry."""
    if fields.keys() != {"username", "password"} or not all(fields.values()) or ":" in fields["username"]:
        raise ValueError("must have a username without a colon and a password, and nothing else")
    return fields


NodeName = Annotated[str, AfterValidator(node_name)]


def image(text: str) -> str:
    """Validate and normalize an image reference."""
    from cpkit.binaries.images import Image  # slow to import, and rarely needed

    return str(Image.parse(text))
