"""An OIDC issuer on a lab host, which serves its discovery document and keys over TLS, and signs tokens."""

import json
import time
from base64 import urlsafe_b64encode
from dataclasses import dataclass
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.kubeadm import write_file
from tests.e2e.cluster import wait_until
from tests.e2e.lab import Lab

AUDIENCE = "kubernetes"
SERVER = """
import http.server, json, ssl, sys
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(json.load(open("answers.json"))[self.path]).encode())
    do_POST = do_GET
server = http.server.ThreadingHTTPServer(("", int(sys.argv[1])), Answer)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("tls.crt", "tls.key")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"""


def encoded(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")


def signed(key: rsa.RSAPrivateKey, claims: dict[str, Any]) -> str:
    text = ".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
    return f"{text}.{encoded(key.sign(text.encode(), padding.PKCS1v15(), hashes.SHA256()))}"


@dataclass(frozen=True)
class Issuer:
    url: str
    ca: str
    key: rsa.RSAPrivateKey

    def token(self, **claims: Any) -> str:
        usual = {"iss": self.url, "aud": AUDIENCE, "exp": int(time.time()) + 7200, "sub": "1"}
        return signed(self.key, usual | {"email": "ada@example.org", "groups": ["staff"]} | claims)

    def entry(self, prefix: str, **issuer: str) -> dict[str, Any]:
        """Return the issuer's entry for kube_apiserver_authentication."""
        names = {"username": {"claim": "email", "prefix": prefix}, "groups": {"claim": "groups", "prefix": prefix}}
        own = {"url": self.url, "audiences": [AUDIENCE], "certificateAuthority": self.ca}
        return {"issuer": own | issuer, "claimMappings": names}


def start_issuer(lab: Lab, port: int) -> Issuer:
    node, home = load_inventory(lab.inventory).load_balancers[0], f"/srv/issuer-{port}"
    write_file(node, f"{home}/server.py", SERVER)
    names = f"-subj /CN=issuer-{port} -addext subjectAltName=IP:{node.address}"
    ca = lab.on(node.name, f"cd {home}; openssl req -x509 -nodes {names} -keyout tls.key -out tls.crt; cat tls.crt")
    issuer = Issuer(f"https://{node.address}:{port}", f"{ca}\n", rsa.generate_private_key(65537, 2048))
    modulus = encoded(issuer.key.public_key().public_numbers().n.to_bytes(256))
    places = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys", "token_endpoint": f"{issuer.url}/token"}
    answers = {
        "/.well-known/openid-configuration": places | {"id_token_signing_alg_values_supported": ["RS256"]},
        "/keys": {"keys": [{"kty": "RSA", "alg": "RS256", "use": "sig", "n": modulus, "e": "AQAB"}]},
        "/token": {"access_token": "none", "token_type": "Bearer", "id_token": issuer.token()},
    }
    write_file(node, f"{home}/answers.json", json.dumps(answers))
    lab.on(node.name, f"systemd-run --unit=issuer-{port} --working-directory={home} python3 server.py {port}")
    wait_until(lambda: f":{port}" in lab.on(node.name, "ss --listening --tcp --numeric"), 30)
    return issuer
