"""Whom an inventory trusts: CAs, public keys and the issuers of tokens, validated."""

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

MOST_ISSUERS = 64  # as Kubernetes has it
LONGEST_AUTHORITIES = 64 << 10  # characters, of all issuers: they reach nodes as one argument
AUTHENTICATOR = {
    "issuer": {"url": "https://login.example.org", "audiences": ["k8s"]},
    "claimMappings": {"username": {"claim": "email", "prefix": "oidc:"}},
}


def authority(text: str) -> str:
    """The certificates of one CA or more."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except (ssl.SSLError, TypeError, ValueError):
        raise ValueError(
            "must be the text of a CA's certificate, as \"{{ lookup('file', '/path/ca.crt') }}\""
        ) from None
    if "PRIVATE KEY" in text:
        raise ValueError("has a private key in it; nodes need the certificate alone")
    return f"{text.strip()}\n"


def public_key(text: str) -> str:
    """One key that verifies the tokens of service accounts."""
    if "PRIVATE KEY" in text or text.count("-----BEGIN") > 1:
        raise ValueError("must be one public key alone; of a private one: openssl pkey -in sa.key -pubout")
    try:
        key = load_pem_public_key(text.encode())
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError("must be the text of a public key, as \"{{ lookup('file', '/path/sa.pub') }}\"") from None
    if not isinstance(key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey):
        raise ValueError("must be a key of RSA or ECDSA")  # noqa: TRY004 - pydantic collects these
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def https_url(text: str) -> str:
    """Where an issuer is asked for its keys."""
    if text.startswith("http://"):
        raise ValueError("must begin with https://, or anybody on the way could give the API servers keys of their own")
    if not re.fullmatch(r"https://[^/?#@\s]+(/[^?#\s]*)?", text):
        raise ValueError("must be a URL without a login or a query, as https://login.example.org/realms/staff")
    return text


Url = Annotated[str, AfterValidator(https_url)]


class _Part(BaseModel):
    """A part of Kubernetes' JWTAuthenticator. Its expressions are left to the API server."""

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
            raise ValueError("needs audienceMatchPolicy: MatchAny, as it has several audiences")
        return self


class _Name(_Part):
    claim: str = ""
    prefix: str | None = None
    expression: str = ""

    @model_validator(mode="after")
    def _one_way(self) -> "_Name":
        if (bool(self.claim), self.prefix is not None) != (not self.expression,) * 2:
            raise ValueError('needs a claim with a prefix, as {claim: email, prefix: "oidc:"}, or else an expression')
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
    """An entry of `jwt` in Kubernetes' AuthenticationConfiguration, as it was written."""
    try:
        _Authenticator.model_validate(fields)
    except ValidationError as error:
        # A misspelt field is missing as well.
        first = min(error.errors(), key=lambda each: each["type"] != "extra_forbidden")
        said = first["msg"].removeprefix("Value error, ").replace("Input should be", "must be")
        texts = {"missing": "is missing", "extra_forbidden": "is unknown", "model_type": "must be a mapping"}
        text = (texts | {"too_short": "is empty"}).get(first["type"], said)
        raise ValueError(f"is not valid: {'.'.join(map(str, first['loc']))} {text}") from None
    return fields


def authenticators(entries: tuple[dict[str, Any], ...]) -> tuple[dict[str, Any], ...]:
    """All entries of `jwt`."""
    if len(entries) > MOST_ISSUERS:
        raise ValueError(f"has {len(entries)} issuers, and Kubernetes takes {MOST_ISSUERS}")
    if sum(len(Issuer.of(each).authority) for each in entries) > LONGEST_AUTHORITIES:
        raise ValueError(f"has more than {LONGEST_AUTHORITIES >> 10} KiB of CAs; name those of the issuers alone")
    return entries


@dataclass(frozen=True)
class Issuer:
    """An OIDC issuer, as those need it who ask it."""

    url: str
    discovery: str
    authority: str  # empty for the CAs of the machine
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
