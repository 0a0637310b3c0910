"""Validators for the values of inventory variables. Each returns the value, or raises ValueError."""

import re
from ipaddress import IPv4Address, IPv4Network, ip_address
from typing import Annotated, Any
from urllib.parse import urlsplit

from pydantic import AfterValidator, ValidationInfo

from cpkit.layout.catalog import find_layout
from cpkit.layout.native import NATIVE

MAX_PORT = 65535
API_PORT = 6443
_LOCATIONS = "an absolute path, sftp://user@host/path, or s3://bucket/prefix?endpoint=https://…&region=…"
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.IGNORECASE)
_NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*")
_NAME_LENGTH = 253


def network_text(value: object) -> object:
    """Reject a number, which pydantic would otherwise convert to an IP address."""
    if isinstance(value, bool | int | float | bytes):
        raise ValueError(f"{value!r} is not an IPv4 network, for example 10.96.0.0/12")  # noqa: TRY004 - pydantic collects these
    return value


def minor_text(value: object) -> object:
    """Require a minor version as a string, because YAML reads an unquoted 1.40 as the number 1.4."""
    if isinstance(value, int | float):
        raise ValueError(f'{value!r} is a number; quote the version, for example "1.36"')  # noqa: TRY004 - pydantic collects these
    if isinstance(value, str) and value and not re.fullmatch(r"[0-9]+\.[0-9]+", value):
        raise ValueError(f"{value!r} is not a minor version, for example 1.36")
    return value


def node_name(text: str) -> str:
    """Validate a host's name, which is also the name of its Node object."""
    if not _NODE_NAME.fullmatch(text):
        raise ValueError(f"{text!r} is not a valid node name; use lowercase letters, digits, hyphens, and dots")
    return text


def is_member_url(text: str) -> bool:
    """Whether cpkit can connect to etcd at a URL. It needs TLS, and does not support IPv6."""
    return bool(re.fullmatch(r"https://[A-Za-z0-9.-]+:[0-9]+", text))


def member_url(text: str) -> str:
    """Validate the client URL of an etcd member."""
    if not is_member_url(text):
        raise ValueError(f"{text!r} is not https://HOST:PORT")
    parse_endpoint(text.removeprefix("https://"))
    return text


def dns_name(text: str) -> str:
    """Validate a DNS name."""
    labels = text.split(".")
    digits = labels[-1].isdigit()  # probably a mistyped IP address
    if len(text) > _NAME_LENGTH or digits or not all(_LABEL.fullmatch(label) for label in labels):
        raise ValueError(f"{text!r} is not a valid DNS name")
    return text


def name_or_address(text: str) -> str:
    """Validate a certificate SAN: an IP address, or a DNS name that may start with a wildcard."""
    try:
        return str(ip_address(text))
    except ValueError:
        pass
    try:
        return dns_name(text.removeprefix("*.")) and text
    except ValueError:
        raise ValueError(f"{text!r} is neither a DNS name nor an IP address") from None


def require_prefix(network: IPv4Network, prefixes: range) -> IPv4Network:
    """Require a network's prefix length to be in a range."""
    if network.prefixlen not in prefixes:
        raise ValueError(f"{network} must be between a /{prefixes[0]} and a /{prefixes[-1]}")
    return network


def audit_policy(text: str) -> str:
    """Check that YAML text declares an audit policy. Empty text selects the default policy."""
    if text and not re.search(r"^kind:\s*Policy\s*$", text, re.MULTILINE):
        raise ValueError("must be an audit policy in YAML, with the line `kind: Policy`")
    return text


def is_address(text: object) -> bool:
    """Whether a value is an IPv4 address."""
    try:
        return isinstance(text, str) and bool(IPv4Address(text))
    except ValueError:
        return False


def parse_endpoint(text: str) -> tuple[str, int]:
    """Split HOST or HOST:PORT into host and port. The host must be an IPv4 address or a DNS name."""
    invalid = f"{text!r} is not HOST or HOST:PORT"
    if "/" in text:
        address = text.partition("//")[2].partition("/")[0] or "192.0.2.100:6443"
        raise ValueError(f"{invalid}: omit the URL's scheme and path, and write {address}")
    if text.startswith("[") or text.count(":") > 1:
        raise ValueError(f"{invalid}: IPv6 is not supported")
    host, colon, port = text.partition(":")
    if not colon:
        port = str(API_PORT)
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= MAX_PORT):
        raise ValueError(f"{invalid}: the port must be between 1 and {MAX_PORT}")
    try:
        return str(IPv4Address(host)), int(port)
    except ValueError:
        pass
    try:
        return dns_name(host), int(port)
    except ValueError:
        raise ValueError(f"{invalid}: {host!r} is neither an IPv4 address nor a DNS name") from None


def store_location(text: str) -> str:
    """Validate a backup location: an absolute path or a URL. Empty means that none is configured."""
    # urlsplit misses a password that contains a slash, as AWS keys do, and its error quotes one with brackets.
    if re.match(r"\w+://(?![^/:]*@[^/:]*:/)[^/?[]*:(?!\d+/).+@", text) or (parts := urlsplit(text)).password:
        raise ValueError("must not contain a password; cpkit uses SSH keys for SFTP, and the AWS configuration for S3")
    if parts.scheme in ("", "file"):
        if text and (parts.netloc or not parts.path.startswith(("/", "~"))):
            raise ValueError(f"must be {_LOCATIONS}")
    elif parts.scheme not in ("sftp", "s3") or not parts.hostname:
        raise ValueError(f"must be {_LOCATIONS}")
    elif parts.scheme == "sftp" and parts.path in ("", "/"):
        raise ValueError("must include a directory")
    return text


def is_managed(info: ValidationInfo) -> bool:
    """Whether the spec that is being validated describes a cpkit-managed cluster."""
    return find_layout(info.data.get("cluster_layout", NATIVE.name)).managed


def data_directory(text: str, info: ValidationInfo) -> str:
    """Reject a directory that etcd's hardened systemd unit cannot access. Static Pods can mount any directory."""
    hidden = re.match("/(home|root|run/user|tmp|var/tmp|dev|proc|sys)(?=/|$)", text)
    if hidden and is_managed(info):
        mount = f"to use that disk, bind-mount {text} at /var/lib/etcd, and add the mount to /etc/fstab"
        raise ValueError(f"must not be in {hidden.group()}, which the etcd service cannot access; {mount}")
    return text


def recipient(text: str) -> str:
    """Validate a public key that backups are encrypted to."""
    if not re.fullmatch(r"age1[02-9ac-hj-np-z]{58}|ssh-(ed25519|rsa) [A-Za-z0-9+/=]+( .*)?", text):
        raise ValueError("is not an age or SSH public key; to generate one, run: cpkit backup key FILE")
    return text


def typed_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Reject quoted booleans in a component's configuration, because the component would not start."""
    gates = fields.get("featureGates")
    for name, value in (fields | (gates if isinstance(gates, dict) else {})).items():
        if isinstance(value, str) and value.lower() in {"true", "false"}:
            raise ValueError(f"has the string {value!r} in {name}; write {value.lower()}, without quotes")
    return fields


def login(fields: dict[str, str]) -> dict[str, str]:
    """Validate the credentials for a registry."""
    if fields.keys() != {"username", "password"} or not all(fields.values()) or ":" in fields["username"]:
        raise ValueError("must have only a username and a password, and the username must not contain a colon")
    return fields


NodeName = Annotated[str, AfterValidator(node_name)]


def image(text: str) -> str:
    """Validate and normalize an image reference."""
    from cpkit.binaries.images import Image  # slow to import, and rarely needed

    return str(Image.parse(text))
