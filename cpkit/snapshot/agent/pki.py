"""Read certificates, key fingerprints, and the progress of a CA rotation."""

from __future__ import annotations

import base64
import hmac
import os
import re
import socket
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from cpkit.layout.paths import BALANCER_CA, CONFIG, ENCRYPTION, PKI, STATE
from cpkit.snapshot.agent.system import REQUEST_TIMEOUT, Facts, read_text, sha256

# Certificates and keys are identified by kubeadm's paths. MOVED has those that this node keeps elsewhere.
MOVED: dict[str, str] = {}
HOST_PATHS: dict[str, str] = {}  # files that static Pods mount from a different path on the host
CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----\n?", re.DOTALL)
AUTHORITIES = {
    "cluster": "/ca.crt",
    "etcd": "/etcd/ca.crt",
    "front_proxy": "/front-proxy-ca.crt",
    "service_account": "/sa.pub",
}


def locate(path: str | Path) -> Path:
    """Return where this node keeps the certificate or key that kubeadm would put at `path`."""
    return Path(MOVED.get(str(path), path))


def etcd_files(settings: str, host_paths: Mapping[str, str] = HOST_PATHS) -> dict[str, str]:
    """Find certificates and keys outside kubeadm's paths, from etcd's environment and the API server's flags."""
    paths = dict(re.findall(r"^(ETCD\w+)=['\"]?(/[^'\"\s]+)", settings, re.MULTILINE))
    authority, server = paths.get("ETCD_TRUSTED_CA_FILE", ""), (paths.get("ETCD_CERT_FILE"), paths.get("ETCD_KEY_FILE"))
    client = paths.get("ETCDCTL_CERT"), paths.get("ETCDCTL_KEY")
    pairs = {
        "ca": (authority, re.sub(r"(\.\w+)$", r"-key\1", authority)),
        "server": server,
        "peer": (paths.get("ETCD_PEER_CERT_FILE"), paths.get("ETCD_PEER_KEY_FILE")),
        "healthcheck-client": client if all(client) else server,
    }
    files = {f"{PKI}/etcd/{name}.crt": certificate for name, (certificate, _) in pairs.items()}
    files.update({f"{PKI}/etcd/{name}.key": key for name, (_, key) in pairs.items()})
    names = {"ca": "etcd/ca.crt", "cert": "apiserver-etcd-client.crt", "key": "apiserver-etcd-client.key"}
    flags = re.findall(r"^[^#\n]*--etcd-(ca|cert|key)file=(/[^'\"\s]+)", settings, re.MULTILINE)
    files.update({f"{PKI}/{names[kind]}": host_paths.get(path, path) for kind, path in flags})
    files.update({path: real for path, real in host_paths.items() if re.fullmatch(rf"{PKI}/.+\.(crt|key|pub)", path)})
    return {usual: path for usual, path in files.items() if path and path != usual}


def compared_files(encryption: str) -> dict[str, str]:
    """Hash the files that must be identical on all nodes. `encryption` is the path of the encryption configuration."""
    files = {path: locate(path) for path in (*(PKI + name for name in AUTHORITIES.values()), BALANCER_CA)}
    files[ENCRYPTION] = locate(encryption)
    return {path: sha256(file.read_bytes()) for path, file in files.items() if file.exists()}


def certificates(others: Iterable[str] = ()) -> list[dict[str, str]]:
    """List the certificates, and whether each matches its key. A .pem file contains its own key."""
    listed = []
    moved = [Path(path) for path in MOVED if path.endswith(".crt") and locate(path).exists()]
    paths = sorted({*Path(PKI).glob("*.crt"), *Path(PKI, "etcd").glob("*.crt"), *moved})
    for path in [*paths, *filter(Path.exists, map(Path, others))]:
        pem = locate(path).read_text(errors="replace")
        key = path if path.suffix == ".pem" else locate(path.with_suffix(".key"))
        # During a CA rotation, the key can belong to any certificate in the bundle.
        blocks = CERTIFICATE.findall(pem) if path.name.endswith("ca.crt") else [pem]
        results = [match_key(block.encode(), key.read_bytes()) for block in blocks] if key.exists() else ["absent"]
        state = "match" if "match" in results else (results or ["unreadable"])[0]
        listed.append({"path": str(path), "pem": "".join(CERTIFICATE.findall(pem)), "key": state})
    for path in sorted(Path(CONFIG).glob("*.conf")):
        data = embedded(path)
        if data["client-certificate"]:
            state = match_key(data["client-certificate"], data["client-key"]) if data["client-key"] else "absent"
            listed.append({"path": str(path), "pem": data["client-certificate"].decode(), "key": state})
            trusted = data["certificate-authority"].decode()
            listed.append({"path": f"{path}#certificate-authority", "pem": trusted, "key": "absent"})
    return listed


def balancer_certificates() -> list[dict[str, str]]:
    pem = "".join(CERTIFICATE.findall(Path(BALANCER_CA).read_text()))
    return [{"path": BALANCER_CA, "pem": pem, "key": "absent"}]


def embedded(path: str | Path) -> dict[str, bytes]:
    """Return the certificates and the key that are embedded in a kubeconfig. Missing ones are empty."""
    data = dict(re.findall(r"^\s*(\S+)-data:\s*(\S+)", Path(path).read_text(errors="replace"), re.MULTILINE))
    names = ("certificate-authority", "client-certificate", "client-key")
    return {name: base64.b64decode(data.get(name, "")) for name in names}


def tls_context(ca_file: str = "", client: str | dict[str, bytes] = "") -> ssl.SSLContext:
    """Trust one CA file, or any server if there is none.

    `client` is the path of a certificate and key without the extension, or the result of `embedded()`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file:
        context.load_verify_locations(locate(ca_file))
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if isinstance(client, dict):
        with in_memory(client["client-certificate"]) as certificate, in_memory(client["client-key"]) as key:
            # Without a password, OpenSSL would prompt for that of an encrypted key.
            context.load_cert_chain(certificate, key, password=lambda: b"-")
    elif client:
        context.load_cert_chain(locate(client + ".crt"), locate(client + ".key"))
    return context


def match_key(certificate: bytes, key: bytes) -> str:
    """Check whether a private key belongs to a certificate."""
    try:
        tls_context(client={"client-certificate": certificate, "client-key": key})
    except ssl.SSLError as error:
        return "mismatch" if error.reason == "KEY_VALUES_MISMATCH" else "unreadable"
    return "match"


@contextmanager
def in_memory(data: bytes) -> Iterator[str]:
    """Yield a path to data that exists only in this process's memory."""
    file = os.memfd_create("pem")
    try:
        os.write(file, data)
        yield f"/proc/self/fd/{file}"
    finally:
        os.close(file)


# Lengths in bytes within a DER public key. An elliptic curve key ends with its point, and an RSA key with its modulus
# and exponent.
SHORTEST_RSA, POINT, MODULUS_END, RSA_EXPONENT = 130, 68, 64, 5


def keys(encryption: str = "") -> dict[str, dict[str, str]]:
    """Fingerprint the keys that have no certificate."""
    fingerprints = {}
    if Path(PKI, "sa.key").exists() or Path(PKI, "sa.pub").exists():
        public, private = ((decode_keys(f"{PKI}/{name}") or [b""])[0] for name in ("sa.pub", "sa.key"))
        # A private key's encoding contains the public point or modulus.
        elliptic = len(public) < SHORTEST_RSA
        part = public[-POINT:] if elliptic else public[-MODULUS_END - RSA_EXPONENT : -RSA_EXPONENT]
        state = "absent" if not private else "match" if part and part in private else "mismatch"
        fingerprints[f"{PKI}/sa.key"] = {"fingerprint": sha256(public)[:16] if public else "", "state": state}
    configuration = read_text(encryption or f"{CONFIG}/encryption.yaml")
    for name, secret in re.findall(r"name:\s*([^\s,]+),?\s+secret:\s*([^\s,}]+)", configuration):
        digest = hmac.new(secret.encode(), b"fingerprint", "sha256").hexdigest()[:16]
        # If two providers have a key with the same name, the first one encrypts.
        fingerprints.setdefault(f"{CONFIG}/encryption.yaml#{name}", {"fingerprint": digest, "state": "present"})
    return fingerprints


def decode_keys(path: str) -> list[bytes]:
    blocks = re.findall(
        r"-----BEGIN ([A-Z ]*(?:PUBLIC|PRIVATE) KEY)-----(.+?)-----END \1-----", read_text(path), re.DOTALL
    )
    return [base64.b64decode(body) for _, body in blocks]


# The ca_rotation role keeps the old and new CAs in ROTATION, and the files that a stage replaced in REPLACED + stage.
ROTATION, REPLACED = f"{STATE}/rotation", "previous-authorities-"


def rotation() -> Facts:
    """Read the fingerprints of a CA rotation, and when each CA file last changed, in seconds since boot."""
    booted = time.time() - time.monotonic()
    files = [Path(PKI + name) for name in (*AUTHORITIES.values(), "/sa.key")]
    progress: Facts = {
        "changed": {str(path): path.stat().st_ctime - booted for path in files if path.exists()},
        "tokens": [sha256(key)[:16] for key in decode_keys(f"{PKI}/sa.pub")],
        "kept": [path.name[len(REPLACED) :] for path in Path(STATE).glob(f"{REPLACED}*")],
    }
    for generation in ("old", "new"):
        digests = {name: first_fingerprint(f"{ROTATION}/{generation}{path}") for name, path in AUTHORITIES.items()}
        progress[generation] = {name: digest for name, digest in digests.items() if digest}
    return progress


def first_fingerprint(path: str) -> str:
    """Return the fingerprint of the first certificate or public key in a file, or "" if there is none."""
    if path.endswith(".pub"):
        return next((sha256(key)[:16] for key in decode_keys(path)), "")
    return certificate_fingerprint(read_text(path))


def certificate_fingerprint(pem: str) -> str:
    """Return the fingerprint of the first certificate, or "" if there is none."""
    match = CERTIFICATE.search(pem)
    return sha256(ssl.PEM_cert_to_DER_cert(match[0])) if match else ""


def served_certificate(address: str, port: int, client: str = "", server_name: str = "") -> str:
    """Return the certificate that a server presents, as PEM."""
    try:
        context = tls_context(client=client)
    except OSError:
        context = tls_context()  # a mismatched client key must not hide the server's certificate
    plain = socket.create_connection((address, port), REQUEST_TIMEOUT)
    with plain, context.wrap_socket(plain, server_hostname=server_name or None) as stream:
        return ssl.DER_cert_to_PEM_cert(stream.getpeercert(True) or b"")
