"""Test the old and new credentials against every server during a CA rotation."""

import base64
import json
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from cpkit.inventory.cluster import Cluster, Node
from cpkit.pki.authorities import Authorities
from cpkit.pki.ca_rotation import CaSuccession, Generation, Name
from cpkit.pki.certificates import (
    Authority,
    PrivateKey,
    Profile,
    certificate_to_pem,
    issue,
    key_to_pem,
    load_pair,
    new_key,
)
from cpkit.snapshot.agent.control_plane import FRONT_PROXY_HEADERS
from cpkit.snapshot.agent.pki import tls_context
from cpkit.snapshot.agent.web import probe
from cpkit.snapshot.model import Probe
from cpkit.ssh import Connection, connect, fan_out

DEADLINE = 20.0  # seconds for all handshakes with a node
TOKEN_LIFETIME = 3600.0  # seconds for which a token is valid
GENERATIONS: tuple[Generation, ...] = ("old", "new")


@dataclass(frozen=True)
class ServiceAccount:
    """The service account for the test tokens. It must exist, or no token is valid."""

    issuer: str
    namespace: str
    name: str
    uid: str


@dataclass(frozen=True)
class Handshake:
    """Whether a server accepts a credential of one CA generation, or serves a certificate signed by it."""

    name: str  # for example `clients → API server`
    generation: Generation
    shows: bool  # whether this tests the server's certificate instead of the client's
    probe: Probe


@dataclass(frozen=True)
class _Kind:
    """A handshake to test: the server's port, and the CA that issues the credential."""

    name: str
    authority: Name
    port: int
    path: str
    headers: Mapping[str, str] | None = None
    peer: bool = False  # served only on the node's own address
    verifies: bool = False


# The first entries test client credentials. The rest verify server certificates against a single CA generation.
HANDSHAKES = (
    _Kind("clients → API server", "cluster", 6443, "/version"),
    _Kind("front proxy → API server", "front_proxy", 6443, "/version", FRONT_PROXY_HEADERS),
    _Kind("API server → etcd", "etcd", 2379, "/health"),
    _Kind("etcd → etcd", "etcd", 2380, "/version", peer=True),
    _Kind("tokens → API server", "service_account", 6443, "/version"),
    _Kind("API server certificate", "cluster", 6443, "/livez", verifies=True),
    _Kind("controller manager certificate", "cluster", 10257, "/healthz", verifies=True),
    _Kind("scheduler certificate", "cluster", 10259, "/healthz", verifies=True),
    _Kind("etcd server certificate", "etcd", 2379, "/health", verifies=True),
    _Kind("etcd peer certificate", "etcd", 2380, "/version", peer=True, verifies=True),
)


def try_handshakes(
    cluster: Cluster, succession: CaSuccession, account: ServiceAccount | None
) -> dict[str, tuple[Handshake, ...] | str]:
    """Test every handshake with both CAs on every control-plane node. An unreachable node gets its error instead."""

    def try_all(node: Node) -> tuple[Handshake, ...]:
        with connect(node) as connection:
            return tuple(
                Handshake(kind.name, generation, kind.verifies, _try(connection, kind, generation, succession, account))
                for kind in HANDSHAKES
                if kind.authority in succession.names
                for generation in GENERATIONS
            )

    answers = fan_out(cluster.control_plane, try_all, deadline=DEADLINE)
    return {name: answer if isinstance(answer, tuple) else answer.message for name, answer in answers.items()}


def _try(
    connection: Connection,
    kind: _Kind,
    generation: Generation,
    succession: CaSuccession,
    account: ServiceAccount | None,
) -> Probe:
    authorities = succession.old if generation == "old" else succession.new
    headers = kind.headers
    if kind.authority == "service_account":
        if account is None:
            return Probe(error="cannot create a test token: no service account was found")
        headers = {"Authorization": f"Bearer {service_account_token(authorities.service_account, account)}"}
    with connection.tunnel(kind.port, connection.node.address if kind.peer else "127.0.0.1") as (host, port):
        result = probe(port, kind.path, lambda: _context(kind, authorities, succession.new), headers, host)
    return Probe(**result)


def _context(kind: _Kind, authorities: Authorities, new: Authorities) -> ssl.SSLContext:
    """Present a credential of one generation, or trust only that generation and present an accepted credential."""
    if kind.verifies:
        authority: Authority = getattr(authorities, kind.authority)
        context = ssl.create_default_context(cadata=authority.certificate_pem)
        issuer = new if kind.authority == "etcd" else None
    else:
        context = tls_context()
        issuer = authorities if kind.authority != "service_account" else None
    if issuer is not None:
        _show(context, getattr(issuer, kind.authority), Profile(_holder(kind.authority)))
    return context


def _holder(name: Name) -> str:
    return "front-proxy-client" if name == "front_proxy" else "cpkit-proof"


def _show(context: ssl.SSLContext, authority: Authority, profile: Profile) -> None:
    key = new_key("ecdsa-p256")
    certificate = certificate_to_pem(issue(authority, profile, key=key, days=1))
    load_pair(context, certificate + key_to_pem(key))


def service_account_token(key: PrivateKey, account: ServiceAccount) -> str:
    """Create a service account token, as an API server with this signing key would."""
    now = int(time.time())
    claims = {
        "iss": account.issuer,
        "aud": [account.issuer],
        "sub": f"system:serviceaccount:{account.namespace}:{account.name}",
        "iat": now,
        "nbf": now - 60,
        "exp": now + int(TOKEN_LIFETIME),
        "kubernetes.io": {
            "namespace": account.namespace,
            "serviceaccount": {"name": account.name, "uid": account.uid},
        },
    }
    algorithm = "ES256" if isinstance(key, ec.EllipticCurvePrivateKey) else "RS256"
    signed = b".".join(_part(json.dumps(part).encode()) for part in ({"alg": algorithm, "typ": "JWT"}, claims))
    return b".".join((signed, _part(_signature(key, signed)))).decode()


def _signature(key: PrivateKey, data: bytes) -> bytes:
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        return key.sign(data, padding.PKCS1v15(), hashes.SHA256())
    r, s = decode_dss_signature(key.sign(data, ec.ECDSA(hashes.SHA256())))
    return r.to_bytes(32, "big") + s.to_bytes(32, "big")


def _part(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")
