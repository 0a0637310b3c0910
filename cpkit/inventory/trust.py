"""Validators for what an inventory trusts: CAs, public keys, and OIDC issuers."""

import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, model_validator
from pydantic.alias_generators import to_camel

MAX_ISSUERS = 64  # Kubernetes' own limit
MAX_CA_LENGTH = 64 << 10  # characters for all issuers together, because nodes receive them as one argument
AUTHENTICATOR = {
    "issuer": {"url": "https://login.example.org", "audiences": ["k8s"]},
    "claimMappings": {"username": {"claim": "email", "prefix": "oidc:"}},
}


def authority(text: str) -> str:
    """Validate one or more CA certificates in PEM format."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except (ssl.SSLError, TypeError, ValueError):
        raise ValueError(
            "must be a CA certificate in PEM format, for example \"{{ lookup('file', '/path/ca.crt') }}\""
        ) from None
    if "PRIVATE KEY" in text:
        raise ValueError("contains a private key; nodes need only the certificate")
    return f"{text.strip()}\n"


def public_key(text: str) -> str:
    """Validate a public key that verifies service account tokens."""
    if "PRIVATE KEY" in text or text.count("-----BEGIN") > 1:
        raise ValueError("must be a single public key; to extract it, run: openssl pkey -in sa.key -pubout")
    try:
        key = load_pem_public_key(text.encode())
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError("must be a PEM public key, for example \"{{ lookup('file', '/path/sa.pub') }}\"") from None
    if not isinstance(key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey):
        raise ValueError("must be an RSA or ECDSA key")  # noqa: TRY004 - pydantic collects these
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def https_url(text: str) -> str:
    """Validate the URL from which API servers fetch an issuer's keys."""
    if text.startswith("http://"):
        raise ValueError("must start with https://, or an attacker on the network could replace the issuer's keys")
    if not re.fullmatch(r"https://[^/?#@\s]+(/[^?#\s]*)?", text):
        raise ValueError("must be a URL without credentials or a query, for example https://login.example.org/staff")
    return text


Url = Annotated[str, AfterValidator(https_url)]


class _Part(BaseModel):
    """A part of a Kubernetes JWTAuthenticator. The API server validates its CEL expressions."""

    model_config = ConfigDict(extra="forbid", strict=True, alias_generator=to_camel, defer_build=True)


class _Issuer(_Part):
    url: Url
    discovery_url: Annotated[Url, Field(alias="discoveryURL")] = ""
    certificate_authority: Annotated[str, AfterValidator(authority)] = ""
    audiences: Annotated[list[Annotated[str, Field(min_length=1)]], Field(min_length=1)]
    audience_match_policy: Literal["", "MatchAny"] = ""

    @model_validator(mode="after")
    def _any_audience(self) -> "_Issuer":
        if len(self.audiences) > 1 and not self.audience_match_policy:
            raise ValueError("needs audienceMatchPolicy: MatchAny, because it has several audiences")
        return self


class _Name(_Part):
    claim: str = ""
    prefix: str | None = None
    expression: str = ""

    @model_validator(mode="after")
    def _one_way(self) -> "_Name":
        if (bool(self.claim), self.prefix is not None) != (not self.expression,) * 2:
            raise ValueError('needs an expression, or a claim with a prefix, such as {claim: email, prefix: "oidc:"}')
        return self


class _Mappings(_Part):
    username: _Name
    groups: _Name | None = None
    uid: dict[str, str] = {}
    extra: list[dict[str, str]] = []


class _Authenticator(_Part):
    issuer: _Issuer
    claim_mappings: _Mappings
    claim_validation_rules: list[dict[str, str]] = []
    user_validation_rules: list[dict[str, str]] = []


def authenticator(fields: dict[str, Any]) -> dict[str, Any]:
    """Validate a `jwt` entry of an AuthenticationConfiguration, and return it unchanged."""
    try:
        _Authenticator.model_validate(fields)
    except ValidationError as error:
        # A misspelled field is also reported as missing, but the unknown name is more helpful.
        first = min(error.errors(), key=lambda detail: detail["type"] != "extra_forbidden")
        message = first["msg"].removeprefix("Value error, ").replace("Input should be", "must be")
        texts = {"missing": "is missing", "extra_forbidden": "is unknown", "model_type": "must be a mapping"}
        text = (texts | {"too_short": "is empty"}).get(first["type"], message)
        raise ValueError(f"is not valid: {'.'.join(map(str, first['loc']))} {text}") from None
    return fields


def authenticators(entries: tuple[dict[str, Any], ...]) -> tuple[dict[str, Any], ...]:
    """Check the limits that apply to all `jwt` entries together."""
    if len(entries) > MAX_ISSUERS:
        raise ValueError(f"has {len(entries)} issuers, but Kubernetes allows at most {MAX_ISSUERS}")
    if sum(len(Issuer.of(entry).authority) for entry in entries) > MAX_CA_LENGTH:
        raise ValueError(f"has more than {MAX_CA_LENGTH >> 10} KiB of CAs; include only the issuers' own CAs")
    return entries


@dataclass(frozen=True)
class Issuer:
    """What a client needs to know about an OIDC issuer."""

    url: str
    discovery: str
    authority: str  # empty to use the system's CAs
    audiences: tuple[str, ...]
    name_claim: str

    @classmethod
    def of(cls, entry: Mapping[str, Any]) -> "Issuer":
        issuer = entry["issuer"]
        return cls(
            url=issuer["url"],
            discovery=issuer.get("discoveryURL") or f"{issuer['url'].rstrip('/')}/.well-known/openid-configuration",
            authority=issuer.get("certificateAuthority", ""),
            audiences=tuple(issuer["audiences"]),
            name_claim=entry["claimMappings"]["username"].get("claim", ""),
        )
