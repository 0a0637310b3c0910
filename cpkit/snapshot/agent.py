"""Read the facts of the node this runs on, and print them as JSON.

The text of this file is sent to `python3 - ARGUMENT` on the node. So it uses the standard library of Python 3.9 alone;
it changes nothing and prints no private key.
"""

from __future__ import annotations

import base64
import csv
import errno
import hashlib
import hmac
import json
import os
import platform
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

Facts = dict[str, Any]

CONFIG = "/etc/kubernetes"
PKI = f"{CONFIG}/pki"
HEALTHCHECK_CLIENT = f"{PKI}/healthcheck-client"  # cpkit's own credential for the API
OPT = "/opt/cpkit"
STATE = "/var/lib/cpkit"
BALANCER_CA = "/etc/haproxy/kubernetes-ca.crt"
LOOPBACK = "127.0.0.1"
REQUEST_TIMEOUT = 4.0
COMMAND_TIMEOUT = 10.0
PARTIAL_CHAIN = 0x80000  # OpenSSL's flag to trust an intermediate CA by itself, as Go does
LARGEST_ANSWER = 128 << 20  # bytes; anybody may serve a port here whose service is down
# Certificates and keys go by the paths that kubeadm gives them. This has those that the node keeps elsewhere.
MOVED: dict[str, str] = {}
HOST_PATHS: dict[str, str] = {}  # files that static Pods mount from a different path on the host


def place(usual: str | Path) -> Path:
    """Return where this node has a certificate or a key."""
    return Path(MOVED.get(str(usual), usual))


def read_text(path: str | Path) -> str:
    """Return a file's text; empty if it cannot be read."""
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def run(*argv: str) -> str:
    """Return what a command printed; empty when it is missing, fails or hangs."""
    with suppress(OSError, subprocess.SubprocessError):
        return subprocess.run(argv, check=True, capture_output=True, timeout=COMMAND_TIMEOUT).stdout.decode()
    return ""


def in_parallel(tasks: dict[tuple[str, str], Callable[[], Any]], seconds: float) -> tuple[Facts, dict[str, str]]:
    """Run tasks, named by fact and part, until a deadline; return the facts, and why others are missing."""
    done: dict[tuple[str, str], Any] = {}
    missing: dict[str, str] = {}

    def attempt(name: tuple[str, str], task: Callable[[], Any]) -> None:
        try:
            done[name] = task()
        except Exception as error:  # one failure must not hide the other facts
            missing[":".join(filter(None, name))] = describe(error)

    threads = [threading.Thread(target=attempt, args=item, daemon=True) for item in tasks.items()]
    end = time.monotonic() + seconds
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, end - time.monotonic()))
    for name in tasks.keys() - done.keys():
        missing.setdefault(":".join(filter(None, name)), f"no answer within {seconds:.1f} s")
    facts: Facts = {}
    for (fact, part), value in list(done.items()):
        facts.setdefault(fact, {})[part] = value
    return {fact: parts.get("", parts) for fact, parts in facts.items()}, missing


def describe(error: BaseException) -> str:
    """Return an error as one short line."""
    if isinstance(error, OSError) and error.strerror and not isinstance(error, ssl.SSLError):
        return f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    if isinstance(error, socket.timeout):
        return "timed out"
    return f"{type(error).__name__}: {error}"[:200]


# HTTP and TLS


def http_get(
    port: int,
    path: str,
    context: ssl.SSLContext | None = None,
    headers: Mapping[str, str] | None = None,
    address: str = LOOPBACK,
) -> tuple[int, str, str]:
    """Return status, body, and the SHA-256 of the certificate that the server showed."""
    connection = (
        HTTPSConnection(address, port, timeout=REQUEST_TIMEOUT, context=context)
        if context
        else HTTPConnection(address, port, timeout=REQUEST_TIMEOUT)
    )
    with closing(connection):
        connection.connect()
        stream = connection.sock
        shown = sha256(stream.getpeercert(True) or b"") if isinstance(stream, ssl.SSLSocket) else ""
        connection.request("GET", path, headers={"Connection": "close", **(headers or {})})
        answer = connection.getresponse()
        return answer.status, answer.read(LARGEST_ANSWER).decode("utf-8", "replace"), shown


def probe(
    port: int,
    path: str,
    context: Callable[[], ssl.SSLContext],
    headers: Mapping[str, str] | None = None,
    address: str = LOOPBACK,
) -> Facts:
    """Make one request and time it; an unusable certificate file counts as a failure, too."""
    started = time.monotonic()
    try:
        status, body, shown = http_get(port, path, context(), headers, address)
    except (OSError, ValueError, HTTPException) as error:
        return {"seconds": time.monotonic() - started, "error": describe(error)}
    failed = tuple(re.findall(r"^\[-\](\S+)", body, re.MULTILINE))
    return {"status": status, "seconds": time.monotonic() - started, "failed": failed, "served": shown}


def reach(host: str, port: int, times: int) -> Facts:
    """Ask whether the API is ready at its endpoint, until it is not: a balancer may lose only some connections."""
    found: Facts = {}
    for _ in range(times):
        found = probe(port, "/readyz", partial(tls_context, f"{PKI}/ca.crt"), address=host)
        if found.get("status") != 200:
            break
    return found


def ask_issuer(url: str, discovery: str, authority: str) -> Facts:
    """Ask an OIDC issuer as the API server does. What is `wrong` stays so however often it is asked."""
    context, parts = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), urlsplit(discovery)
    context.verify_flags |= PARTIAL_CHAIN
    context.load_verify_locations(cadata=authority) if authority else context.load_default_certs()
    try:
        status, body, _ = http_get(parts.port or 443, parts.path, context, address=parts.hostname or "")
        named = json.loads(body)["issuer"] if status == 200 else None
    except ssl.SSLCertVerificationError as error:
        return {"problem": f"has a certificate that is not trusted: {error.verify_message}", "wrong": True}
    except (OSError, HTTPException) as error:
        return {"problem": f"does not answer: {describe(error)}"}
    except (ValueError, LookupError, TypeError):
        return {"problem": f"has no discovery document at {parts.path}"}
    if named is None:
        return {"problem": f"answers {parts.path} with HTTP {status}"}
    return {} if named == url else {"problem": f"calls itself {str(named)[:200]}", "wrong": True}


def ask_issuers(issuers: Iterable[list[str]]) -> Facts:
    """Ask all issuers at once; one whose name does not resolve holds nothing up."""
    answers, missing = in_parallel({(each[0], ""): partial(ask_issuer, *each) for each in issuers}, REQUEST_TIMEOUT)
    return {**answers, **{url: {"problem": f"does not answer: {why}"} for url, why in missing.items()}}


def tls_context(ca_file: str, client: str = "") -> ssl.SSLContext:
    """Trust one CA file, and show the certificate at CLIENT.crt and CLIENT.key if there is one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(place(ca_file))
    if client:
        context.load_cert_chain(place(client + ".crt"), place(client + ".key"))
    return context


def unverified_tls_context(client: str = "") -> ssl.SSLContext:
    """Accept any server certificate, to see which one is shown."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if client:
        context.load_cert_chain(place(client + ".crt"), place(client + ".key"))
    return context


# Certificates and keys

CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----\n?", re.DOTALL)
KEY = re.compile(r"-----BEGIN ([A-Z ]*(?:PUBLIC|PRIVATE) KEY)-----(.+?)-----END \1-----", re.DOTALL)
ENCRYPTION = f"{CONFIG}/encryption.yaml"
COMPARED_FILES = [
    *(PKI + name for name in ("/ca.crt", "/front-proxy-ca.crt", "/etcd/ca.crt", "/sa.pub")),
    ENCRYPTION,
    BALANCER_CA,
]


def compared_files(encryption: str) -> dict[str, str]:
    """Digests of the files that must be the same on all nodes; `encryption` is where one of them really is."""
    files = {path: place(encryption if path == ENCRYPTION else path) for path in COMPARED_FILES}
    return {path: sha256(file.read_bytes()) for path, file in files.items() if file.exists()}


def certificates(others: Iterable[str] = ()) -> list[dict[str, str]]:
    """List the public certificates, each with whether its key belongs to it; that of a .pem is in the same file."""
    found = []
    more = [path for path in map(Path, others) if path.exists()]
    moved = [Path(path) for path in MOVED if path.endswith(".crt") and place(path).exists()]
    for path in [*sorted({*Path(PKI).glob("*.crt"), *Path(PKI, "etcd").glob("*.crt"), *moved}), *more]:
        pem = place(path).read_text(errors="replace")
        key = path if path.suffix == ".pem" else place(path.with_suffix(".key"))
        # The key of a CA that is being replaced belongs to one certificate of the bundle, not always the first.
        blocks = CERTIFICATE.findall(pem) if path.name.endswith("ca.crt") else [pem]
        results = [match_key(block.encode(), key.read_bytes()) for block in blocks] if key.exists() else ["absent"]
        state = "match" if "match" in results else (results or ["unreadable"])[0]
        found.append({"path": str(path), "pem": "".join(CERTIFICATE.findall(pem)), "key": state})
    for path in sorted(Path(CONFIG).glob("*.conf")):
        held = embedded(path)
        if held["client-certificate"]:
            state = match_key(held["client-certificate"], held["client-key"]) if held["client-key"] else "absent"
            found.append({"path": str(path), "pem": held["client-certificate"].decode(), "key": state})
            trusted = held["certificate-authority"].decode()
            found.append({"path": f"{path}#certificate-authority", "pem": trusted, "key": "absent"})
    return found


def balancer_certificates() -> list[dict[str, str]]:
    pem = "".join(CERTIFICATE.findall(Path(BALANCER_CA).read_text()))
    return [{"path": BALANCER_CA, "pem": pem, "key": "absent"}]


def embedded(path: str | Path) -> dict[str, bytes]:
    """Return the certificates and the key that a kubeconfig embeds; empty for what it does not."""
    found = dict.fromkeys(("certificate-authority", "client-certificate", "client-key"), b"")
    for name, value in re.findall(r"^\s*(\S+)-data:\s*(\S+)", Path(path).read_text(errors="replace"), re.MULTILINE):
        if name in found:
            found[name] = base64.b64decode(value)
    return found


def match_key(certificate: bytes, key: bytes) -> str:
    """Tell whether a private key belongs to a certificate; both stay in memory."""
    with in_memory(certificate) as certificate_file, in_memory(key) as key_file:
        try:
            # A key with a passphrase must not make OpenSSL ask for it.
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(certificate_file, key_file, password=lambda: b"-")
        except ssl.SSLError as error:
            return "mismatch" if error.reason == "KEY_VALUES_MISMATCH" else "unreadable"
    return "match"


@contextmanager
def in_memory(data: bytes) -> Iterator[str]:
    """Give a path to data that is in this process's memory alone."""
    file = os.memfd_create("pem")
    try:
        os.write(file, data)
        yield f"/proc/self/fd/{file}"
    finally:
        os.close(file)


# Lengths in bytes within a public key in DER. The point of an elliptic curve comes last, and so does RSA's exponent,
# right after the modulus.
SHORTEST_RSA, POINT, MODULUS_END, RSA_EXPONENT = 130, 68, 64, 5


def keys(encryption: str = "") -> dict[str, dict[str, str]]:
    """Fingerprints of the keys that have no certificate."""
    found = {}
    if Path(PKI, "sa.key").exists() or Path(PKI, "sa.pub").exists():
        public, private = ((decode_keys(f"{PKI}/{name}") or [b""])[0] for name in ("sa.pub", "sa.key"))
        # The public point or modulus is a part of the private key's own encoding.
        elliptic = len(public) < SHORTEST_RSA
        part = public[-POINT:] if elliptic else public[-MODULUS_END - RSA_EXPONENT : -RSA_EXPONENT]
        state = "absent" if not private else "match" if part and part in private else "mismatch"
        found[f"{PKI}/sa.key"] = {"fingerprint": sha256(public)[:16] if public else "", "state": state}
    configuration = read_text(encryption or f"{CONFIG}/encryption.yaml")
    for name, secret in re.findall(r"name:\s*([^\s,]+),?\s+secret:\s*([^\s,}]+)", configuration):
        mark = hmac.new(secret.encode(), b"fingerprint", "sha256").hexdigest()[:16]
        # Of two with the same name the first is the one that writes: other providers come after it.
        found.setdefault(f"{CONFIG}/encryption.yaml#{name}", {"fingerprint": mark, "state": "present"})
    return found


def decode_keys(path: str) -> list[bytes]:
    return [base64.b64decode(body) for _, body in KEY.findall(read_text(path))]


# CA rotation: role ca_rotation keeps the old and the new CAs aside, and by stage what it replaced.

ROTATION = f"{STATE}/rotation"
REPLACED = "previous-authorities-"
AUTHORITIES = {
    "cluster": "/ca.crt",
    "etcd": "/etcd/ca.crt",
    "front_proxy": "/front-proxy-ca.crt",
    "service_account": "/sa.pub",
}


def rotation() -> Facts:
    """Tell how far CAs are replaced, by fingerprint, and when each file changed, in seconds since the boot."""
    booted = time.time() - time.monotonic()
    files = [Path(PKI + name) for name in (*AUTHORITIES.values(), "/sa.key")]
    found: Facts = {
        "changed": {str(path): path.stat().st_ctime - booted for path in files if path.exists()},
        "tokens": [sha256(each)[:16] for each in decode_keys(f"{PKI}/sa.pub")],
        "kept": [path.name[len(REPLACED) :] for path in Path(STATE).glob(f"{REPLACED}*")],
    }
    for generation in ("old", "new"):
        marks = {name: first_fingerprint(f"{ROTATION}/{generation}{path}") for name, path in AUTHORITIES.items()}
        found[generation] = {name: mark for name, mark in marks.items() if mark}
    return found


def first_fingerprint(path: str) -> str:
    """Return the fingerprint of the first certificate or public key in a file; empty without one."""
    if path.endswith(".pub"):
        return next((sha256(each)[:16] for each in decode_keys(path)), "")
    return certificate_fingerprint(read_text(path))


def certificate_fingerprint(pem: str) -> str:
    """Return the fingerprint of the first certificate; empty without one."""
    found = CERTIFICATE.search(pem)
    return sha256(ssl.PEM_cert_to_DER_cert(found.group())) if found else ""


# Services

PEERS = 2380  # the one port that is not served on loopback
API = 6443  # also what its port is called in reports where kubeadm has chosen another one
CONTROLLERS = {"kube-controller-manager": 10257, "kube-scheduler": 10259}
# The client certificates, and where each must be accepted.
CLIENTS = {
    "apiserver-etcd-client": (2379, "/health"),
    "etcd/healthcheck-client": (2379, "/health"),
    "etcd/peer": (PEERS, "/version"),
    "apiserver-kubelet-client": (API, "/version"),
    "front-proxy-client": (API, "/version"),
    "healthcheck-client": (API, "/version"),
    "controller-manager": (API, "/version"),
    "scheduler": (API, "/version"),
    "admin.conf": (API, "/version"),
}
KUBELET_UNITS = ("containerd", "kubelet", "kube-proxy", "flannel")  # on every node but load balancers
POLICY_UNIT, RELAY_UNIT = "cpkit-policy", "cpkit-metrics"  # on those, where the inventory asks for them
GUARD_UNIT = "cpkit-pod-guard"  # wherever flannel runs; its table has the same name
UNITS: dict[str, tuple[str, ...]] = {
    "control_plane": ("etcd", "kube-apiserver", *CONTROLLERS),
    "load_balancer": ("haproxy", "keepalived"),
    "worker": (),
}
EARLIER_TIMERS = ("cpkit-backup.timer", "cpkit-renewal.timer")
VERSIONED = {"etcd", "kube-apiserver", *CONTROLLERS, "kubelet", "kube-proxy"}  # by what the inventory asks for
OWN_FLAGS = {"advertise-address", "bind-address", "etcd-certfile", "etcd-keyfile"}  # these may differ between nodes
BEFORE_CHANGE = f"{STATE}/before-change"  # role rollout keeps there what it replaces, until the node is healthy
SIGNING_KEY = re.compile(r"[\s\0]--cluster-signing-key-file=(\S+)")
NO_SIGNER = re.compile(r"[\s\0]--controllers=\S*-(?:csrsigning|certificatesigningrequest-signing-controller)\b")
SECURE_PORT = re.compile(r"--secure-port\W+(\d+)")
EMULATED = re.compile(r"[\s\0]--emulated-version=(?:kube=)?(\d+\.\d+)")
POD_RANGE = re.compile(r'"subnet": "([^"]+)"')
LACKS_ENTRIES = re.compile(r"tocommit\(\d+\) is out of range \[lastIndex\(\d+\)\]")
PEER_ADDRESS = re.compile(r"(?:--listen-peer-urls|ETCD_LISTEN_PEER_URLS)=https://([\d.]+):")
FSYNC = re.compile(r'^etcd_disk_wal_fsync_duration_seconds_bucket\{le="([^"]+)"\} (\S+)', re.MULTILINE)


def systemd_units(properties: str, names: Iterable[str]) -> list[dict[str, str]]:
    """Ask systemd for properties of units."""
    shown = run("systemctl", "show", "-p", f"Id,{properties}", *names).strip()
    return [dict(line.split("=", 1) for line in block.splitlines()) for block in shown.split("\n\n") if block]


class Services:
    """The control plane as services of systemd, which is how cpkit runs it."""

    clients = CLIENTS
    certificates: tuple[str, ...] = ()  # beside those in PKI
    kubelet_units: tuple[str, ...] = KUBELET_UNITS
    kubelet_config = "/var/lib/kubelet/config.yaml"

    def __init__(self, _address: str) -> None:
        self.api = LOOPBACK, API  # an address that the API server's certificate names, and its port

    def units(self, role: str) -> Facts:
        """Read the state of each service."""
        more = [name for name in (POLICY_UNIT, RELAY_UNIT) if Path(self.definition(name)).exists()]
        return self.states(*UNITS[role], *(self.kubelet_units if role != "load_balancer" else ()), *more)

    def states(self, *names: str) -> Facts:
        """Read the state of these services."""
        properties = "LoadState,ActiveState,SubState,NRestarts,MainPID,ExecMainStartTimestampMonotonic"
        return {
            unit["Id"].replace(".service", ""): {
                "state": unit["ActiveState"],
                "sub": unit["SubState"],
                "loaded": unit["LoadState"],
                "restarts": int(unit.get("NRestarts") or 0),
                "pid": int(unit.get("MainPID") or 0),
                "started": int(unit.get("ExecMainStartTimestampMonotonic") or 0) / 1e6,
            }
            for unit in systemd_units(properties, names)
        }

    def port(self, usual: int) -> int:
        """Return where a component listens that usually listens there."""
        return self.api[1] if usual == API else usual

    def definition(self, name: str) -> str:
        """Return the file that says how a component is started."""
        return f"/etc/systemd/system/{name}.service"

    def component(self, name: str, pid: int) -> Facts:
        """Read a component's versions."""
        return component(name, pid)

    def encryption(self) -> str:
        """Return the file by which the API server encrypts Secrets."""
        return ENCRYPTION

    def dns(self, address: str) -> str:
        """Return the DNS server that Pods are given."""
        return address

    def outdated(self) -> list[str]:
        """List the controllers that still use the certificate of before its renewal."""
        return []  # certs.served compares what they serve

    def etcd_log(self) -> str:
        """Return the last messages of an etcd that does not run."""
        if run("systemctl", "is-active", "etcd"):
            return ""
        return run("journalctl", "--unit=etcd", "--output=cat", "--lines=300")  # a start has about 100

    def etcd_metrics(self) -> str:
        """Return what etcd tells Prometheus."""
        return http_get(2381, "/metrics")[1]

    def moved(self) -> dict[str, str]:
        """Tell where certificates and keys are that kubeadm would have elsewhere."""
        return {}


KUBELET_PKI = "/var/lib/kubelet/pki"
EMBEDDED_CLIENTS = {
    f"{name}.conf" if name in ("controller-manager", "scheduler") else name: asked for name, asked in CLIENTS.items()
}
LOG_END = 1 << 18  # characters of a log that are looked at
CLUSTER_DNS = re.compile(r"^clusterDNS:\s+- ['\"]?([\d.]+)", re.MULTILINE)
ENCRYPTS_WITH = re.compile(r"\0--encryption-provider-config[=\0]([^\0]+)")


class StaticPods(Services):
    """The control plane as static Pods, which is how kubeadm runs it. The kubelet alone is a service."""

    clients = EMBEDDED_CLIENTS
    certificates = (f"{KUBELET_PKI}/kubelet-client-current.pem", f"{KUBELET_PKI}/kubelet-server-current.pem")
    kubelet_units = ("kubelet",)

    def __init__(self, address: str) -> None:
        found = SECURE_PORT.search(read_text(self.definition("kube-apiserver")))
        self.api = address, int(found.group(1)) if found else API

    def units(self, role: str) -> Facts:
        """Read the state of each static Pod, in systemd's words."""
        pids = host_processes()
        pods = {name: self.pod(name, pids.get(name, 0)) for name in UNITS[role]}
        return {**pods, **self.states(*self.kubelet_units)}

    def pod(self, name: str, pid: int) -> Facts:
        """Read the state of a static Pod."""
        logs = pod_logs(name)
        return {
            "state": "active" if pid else "inactive",
            "sub": "running" if pid else "dead",
            "loaded": "loaded" if Path(self.definition(name)).exists() else "not-found",
            "restarts": int(logs[-1].stem) if logs else 0,
            "pid": pid,
            "started": started(pid) if pid else 0,
        }

    def definition(self, name: str) -> str:
        """Return a static Pod's manifest, which a restore moves aside for a while."""
        places = [f"{CONFIG}/{folder}/{name}.yaml" for folder in ("manifests", "held-by-cpkit")]
        return next((path for path in places if Path(path).exists()), places[0])

    def component(self, name: str, pid: int) -> Facts:
        """Read a component's version, which is a part of its image's name."""
        found = re.search(rf"image:\s*\S*{name}\S*:v?(\d+\.\d+\.\d+)", read_text(self.definition(name)))
        version = found.group(1) if found else ""
        return {"running": version if pid else "", "selected": version}

    def encryption(self) -> str:
        """Return the configuration as the API server's process sees it, or an empty file if it has none."""
        pid = host_processes().get("kube-apiserver", 0)
        found = ENCRYPTS_WITH.search(read_text(f"/proc/{pid}/cmdline"))
        return f"/proc/{pid}/root{found.group(1)}" if found else os.devnull if pid else ENCRYPTION

    def dns(self, address: str) -> str:
        """Return the DNS server that the kubelet gives to Pods: not every cluster has it at the usual address."""
        found = CLUSTER_DNS.search(read_text(self.kubelet_config))
        return found.group(1) if found else address

    def outdated(self) -> list[str]:
        """List the controllers that read their kubeconfig, which they do when they start, before it was renewed."""
        booted, pids = time.time() - time.monotonic(), host_processes()
        read = {name: booted + started(pids[name]) for name in CONTROLLERS if name in pids}
        return [name for name, at in read.items() if Path(f"{CONFIG}/{name[5:]}.conf").stat().st_mtime > at]

    def etcd_log(self) -> str:
        """Return the last messages of etcd's last containers."""
        return "".join(read_text(path)[-LOG_END:] for path in pod_logs("etcd"))

    def moved(self) -> dict[str, str]:
        """Tell where the certificates and keys are of an etcd that kubeadm has not installed."""
        return etcd_files(read_text(ETCD_SETTINGS) + "\n" + read_text(self.definition("kube-apiserver")))


ETCD_SETTINGS = "/etc/etcd.env"  # of kubespray's service
ETCD_CLIENT = re.compile(r"^[^#\n]*--etcd-(ca|cert|key)file=(/[^'\"\s]+)", re.MULTILINE)
PKI_FILE = re.compile(rf"{PKI}/.+\.(crt|key|pub)")


def etcd_files(settings: str, host_paths: Mapping[str, str] = HOST_PATHS) -> dict[str, str]:
    """Tell by the settings of etcd's service and of the API server which certificates and keys are elsewhere."""
    given = dict(re.findall(r"^(ETCD\w+)=['\"]?(/[^'\"\s]+)", settings, re.MULTILINE))
    authority, server = given.get("ETCD_TRUSTED_CA_FILE", ""), (given.get("ETCD_CERT_FILE"), given.get("ETCD_KEY_FILE"))
    client = given.get("ETCDCTL_CERT"), given.get("ETCDCTL_KEY")
    pairs = {
        "ca": (authority, re.sub(r"(\.\w+)$", r"-key\1", authority)),
        "server": server,
        "peer": (given.get("ETCD_PEER_CERT_FILE"), given.get("ETCD_PEER_KEY_FILE")),
        "healthcheck-client": client if all(client) else server,
    }
    files = {f"{PKI}/etcd/{name}.crt": certificate for name, (certificate, _) in pairs.items()}
    files.update({f"{PKI}/etcd/{name}.key": key for name, (_, key) in pairs.items()})
    flags = {"ca": "etcd/ca.crt", "cert": "apiserver-etcd-client.crt", "key": "apiserver-etcd-client.key"}
    files.update({f"{PKI}/{flags[kind]}": host_paths.get(path, path) for kind, path in ETCD_CLIENT.findall(settings)})
    files.update({path: on_host for path, on_host in host_paths.items() if PKI_FILE.fullmatch(path)})
    return {usual: path for usual, path in files.items() if path and path != usual}


class Kubespray(StaticPods):
    """Static Pods, and unless kubespray was told otherwise, etcd as a service with a CA in a folder of its own."""

    kubelet_config = f"{CONFIG}/kubelet-config.yaml"

    def is_service(self, name: str) -> bool:
        """Tell whether a component is none of the static Pods."""
        return name == "etcd" and Path(ETCD_SETTINGS).exists()

    def pod(self, name: str, pid: int) -> Facts:
        """Read the state of a static Pod, or of etcd's service."""
        return self.states(name)[name] if self.is_service(name) else super().pod(name, pid)

    def definition(self, name: str) -> str:
        """Return a static Pod's manifest, or etcd's settings; these name no version, which etcd tells itself."""
        return ETCD_SETTINGS if self.is_service(name) else super().definition(name)

    def etcd_log(self) -> str:
        """Return the last messages of etcd."""
        return Services.etcd_log(self) if self.is_service("etcd") else super().etcd_log()

    def etcd_metrics(self) -> str:
        """Ask as a client, as there is no port for metrics alone."""
        return http_get(2379, "/metrics", unverified_tls_context(f"{PKI}/etcd/healthcheck-client"))[1]


def host_processes() -> dict[str, int]:
    """Find the components of the control plane by name. Others, of clusters within Pods, have networks of their own."""
    found = {}
    network = Path("/proc/self/ns/net").readlink()
    for folder in Path("/proc").glob("[0-9]*"):
        program, _, arguments = read_text(folder / "cmdline").partition("\0")
        name = program.rpartition("/")[2]
        if name == "etcd" and ":2379" not in arguments:
            continue  # a second one, as for Events
        with suppress(OSError):  # the process may be gone
            if name in UNITS["control_plane"] and (folder / "ns/net").readlink() == network:
                found[name] = int(folder.name)
    return found


def started(pid: int) -> float:
    """Return when a process started, in seconds since the boot."""
    fields = read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()
    return int(fields[19]) / os.sysconf("SC_CLK_TCK") if fields else 0.0


def pod_logs(name: str) -> list[Path]:
    """List the logs of a static Pod's containers, the last one at the end; each is named by the restarts before it."""
    found = Path("/var/log/pods").glob(f"kube-system_{name}-*/{name}/*.log")
    return sorted(found, key=lambda path: (path.stat().st_mtime, int(path.stem)))


LAYOUTS = {"cpkit": Services, "kubeadm": StaticPods, "kubespray": Kubespray}


def services(role: str, runs: Services, member: bool) -> Facts:
    """Read units, versions, and kube-apiserver's flags."""
    units = {name: unit for name, unit in runs.units(role).items() if member or name != "etcd"}
    if not units:
        raise OSError("systemctl does not answer")
    api_server: Any = units.get("kube-apiserver", {}).get("pid", 0)
    return {
        "units": units,
        "components": {name: runs.component(name, unit["pid"]) for name, unit in units.items() if name in VERSIONED},
        "flags": flags(Path(f"/proc/{api_server}/cmdline").read_bytes()) if api_server else {},
        "missing_key": missing_signing_key(read_text(runs.definition("kube-controller-manager"))),
    }


def component(name: str, pid: Any) -> Facts:
    """Read the version that runs, the one that the next start would run, and those that are installed."""
    folder = f"{OPT}/{name}"
    selected = os.path.realpath(f"{folder}/current")
    with suppress(OSError):  # after a change that was interrupted, the next start uses the files of before
        selected = f"{folder}/{Path(f'{BEFORE_CHANGE}{folder}/current').readlink()}"
    running = ""
    with suppress(OSError):
        running = str(Path(f"/proc/{pid}/exe").readlink()) if pid else ""
    return {
        "running": version_in(running),
        "selected": version_in(selected),
        "emulates": emulated_version(f"/proc/{pid}/cmdline") if pid else "",
        "would_emulate": emulated_version(f"/etc/systemd/system/{name}.service"),
        "before": version_in(os.path.realpath(f"{folder}/before")),
        "installed": sorted(filter(None, (version_in(str(path)) for path in Path(folder).glob(f"*/{name}")))),
    }


def version_in(path: str) -> str:
    """Return the version that is a part of a binary's path."""
    found = re.search(r"/v?(\d+\.\d+\.\d+)(?:/|$)", path)
    return found.group(1) if found else ""


def emulated_version(path: str) -> str:
    found = EMULATED.search(read_text(path))
    return found.group(1) if found else ""


def missing_signing_key(unit: str) -> str:
    """Return the key kube-controller-manager is to sign with, if it is not there."""
    flag = SIGNING_KEY.search(unit)
    key = HOST_PATHS.get(flag.group(1), flag.group(1)) if flag and not NO_SIGNER.search(unit) else ""
    return key if key and not Path(key).exists() else ""


def flags(command_line: bytes) -> dict[str, str]:
    """Digests of a process's flags, without those of the node alone; the order of a list does not matter.

    Of one that is given several times, the first has the name.
    """
    found: dict[str, str] = {}
    for argument in command_line.decode("utf-8", "replace").split("\0")[1:]:
        name, _, value = argument.lstrip("-").partition("=")
        if name and name not in OWN_FLAGS:
            while name in found:
                name += " again"
            found[name] = sha256(",".join(sorted(value.split(","))).encode())[:16]
    return found


def api_clients() -> Iterator[ssl.SSLContext]:
    """Yield cpkit's own credential, and the administrator's: nodes of an earlier release have no other."""
    own = tls_context(f"{PKI}/ca.crt")
    with suppress(OSError):  # there is none, or it does not match its key
        own.load_cert_chain(f"{HEALTHCHECK_CLIENT}.crt", f"{HEALTHCHECK_CLIENT}.key")
        yield own
    administrator, held = tls_context(f"{PKI}/ca.crt"), embedded(f"{CONFIG}/admin.conf")
    with in_memory(held["client-certificate"] + b"\n" + held["client-key"]) as file:
        administrator.load_cert_chain(file, password=lambda: b"-")
    yield administrator


def api_object(path: str, api: tuple[str, int]) -> Facts:
    """Read an object or a list from this node's API server."""
    status, body = 0, ""
    for context in api_clients():
        status, body, _ = http_get(api[1], path, context, address=api[0])
        if status not in (401, 403):  # the cluster may have no role for the first
            break
    if status != 200:
        raise ValueError(f"HTTP {status}")
    found: Facts = json.loads(body)
    return found


def lease(name: str, api: tuple[str, int]) -> Facts:
    """Read who leads an election."""
    spec = api_object(f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}", api)["spec"]
    renewed = datetime.fromisoformat(spec["renewTime"].replace("Z", "+00:00")).timestamp()  # noqa: FURB162 - Python 3.9
    return {
        "holder": spec.get("holderIdentity") or "",
        "age": time.time() - renewed,
        "duration": spec["leaseDurationSeconds"],
    }


# Others only tell of something, such as those of node-problem-detector, and of maintenance since Kubernetes 1.37.
PRESSURE = ("MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable")


def kube_nodes(api: tuple[str, int]) -> dict[str, Facts]:
    """Read the cluster's Nodes."""
    return {node["metadata"]["name"]: kube_node(node) for node in api_object("/api/v1/nodes", api)["items"]}


def kube_node(node: Facts) -> Facts:
    conditions = {each["type"]: each for each in node["status"].get("conditions", [])}
    ready = conditions.get("Ready", {})
    return {
        "ready": ready.get("status") == "True",
        "reason": ready.get("message") or "its kubelet has not reported yet",
        "pressure": [name for name in PRESSURE if conditions.get(name, {}).get("status") == "True"],
        "version": node["status"]["nodeInfo"]["kubeletVersion"].lstrip("v"),
        "runtime": node["status"]["nodeInfo"]["containerRuntimeVersion"],
        "cordoned": node["spec"].get("unschedulable", False),
        "drained": "cpkit/drained" in node["metadata"].get("annotations", {}),
        "pod_range": node["spec"].get("podCIDR", ""),
        "announced": "flannel.alpha.coreos.com/backend-type" in node["metadata"].get("annotations", {}),
        "labelled": "node-role.kubernetes.io/control-plane" in node["metadata"].get("labels", {}),
    }


def pod_range() -> str:
    """Return the range that Pods of this node get their addresses from."""
    found = POD_RANGE.search(read_text("/etc/cni/net.d/10-containerd-net.conflist"))
    return found.group(1) if found else ""


def without_kubelet() -> bool:
    """Tell whether a control plane runs here alone, as cpkit's first release installed it."""
    installed = Path(OPT, "kubelet", "current").is_symlink() or Path(PKI, "kubelet.crt").is_file()
    return Path("/etc/systemd/system/kube-apiserver.service").is_file() and not installed


def runtime() -> Facts:
    """Tell whether containerd is cpkit's, and whether Docker runs or starts with the machine, which uses it as well."""
    wanted = ("multi-user.target.wants/docker.service", "sockets.target.wants/docker.socket")
    signs = [Path("/run/docker.pid"), *(Path("/etc/systemd/system", name) for name in wanted)]
    return {"own": Path(OPT, "containerd", "current").is_symlink(), "docker": any(map(Path.exists, signs))}


def earlier_timers() -> list[str]:
    """List the timers by which that release renews certificates and takes backups on the nodes."""
    return [name for name in EARLIER_TIMERS if Path("/etc/systemd/system", name).is_file()]


def overruled() -> list[str]:
    """Name the programs whose rules or routes are gone; keep_network.py has them write these again."""
    tables, routes = run("nft", "list", "tables", "ip").split(), run("ip", "route", "show", "dev", "flannel.1")
    known = run("ip", "neighbour", "show", "dev", "flannel.1", "nud", "permanent")
    gone = {
        "kube-proxy": "mode: nftables" in read_text(f"{CONFIG}/kube-proxy.yaml") and "kube-proxy" not in tables,
        "flannel": Path(CONFIG, "flannel.json").exists()
        and ("flannel-ipv4" not in tables or any(line.split()[0] not in routes for line in known.splitlines())),
    }
    return [name for name, lost in gone.items() if lost]


def pod_guard() -> str:
    """Return the state of the rules that keep Pods from injecting VXLAN packets and spoofing addresses."""
    if not Path(f"/etc/systemd/system/{GUARD_UNIT}.service").exists():
        return "not installed"
    if " drop" not in run("nft", "list", "table", "ip", GUARD_UNIT):
        return "no rules"
    return "active" if run("systemctl", "is-active", GUARD_UNIT) else "stopped"


def policy_status(path: str = f"/run/{POLICY_UNIT}/status/status.json") -> Facts | None:
    """Read the NetworkPolicy controller's heartbeat and rejected policies. Earlier releases write no status."""
    if not (text := read_text(path)):
        return None
    status = json.loads(text)
    return {
        "heartbeat_age": time.monotonic() - status["heartbeat"],
        "rejected": status["rejected"],
        "rejected_count": status["rejected_count"],
    }


def ask_dns(server: str, name: str) -> str:
    """Ask the cluster's DNS for the address of a name; return why there is none."""
    if not Path(CONFIG, "kubelet.conf").exists():
        return "this machine is not a Node yet"  # nothing would refuse the question, either
    question = b"".join(bytes([len(part)]) + part.encode() for part in name.split(".")) + b"\0\0\1\0\1"
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stream:
            stream.settimeout(REQUEST_TIMEOUT)
            stream.connect((server, 53))
            stream.send(b"cp\1\0\0\1\0\0\0\0\0\0" + question)
            answer = stream.recv(512)
    except OSError as error:
        return describe(error)
    return "" if answer[7] else f"it has no address for {name}"


def fsync_histogram(runs: Services) -> dict[str, float]:
    """Return how long etcd's log took to reach the disk."""
    return {bound: float(count) for bound, count in FSYNC.findall(runs.etcd_metrics())}


def lost_address(unit: str) -> str:
    """Return the address that etcd is to listen on, if this machine does not have it."""
    found = PEER_ADDRESS.search(read_text(unit))
    address = found.group(1) if found else ""
    with socket.socket() as attempt:
        try:
            attempt.bind((address, 0))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return address
            raise
    return ""


def lacks_entries(log: str) -> bool:
    """Tell whether etcd ends at every start because its log lacks entries that it had confirmed to the leader."""
    # Only what it has said since it last served counts.
    return bool(LACKS_ENTRIES.search(log.rpartition("ready to serve client requests")[2]))


def balanced_servers() -> dict[str, dict[str, str]]:
    """Return the API servers as HAProxy sees them."""
    rows = csv.DictReader(http_get(8404, "/stats;csv")[1].lstrip("# ").splitlines())
    return {
        row["svname"]: {"status": row["status"], "check": (row.get("check_status") or "").lstrip("* ")}
        for row in rows
        if row["pxname"] == "kube-apiserver" and row["svname"] not in ("FRONTEND", "BACKEND")
    }


# What serves TLS here: a port, the certificate to show so that no server logs an error, and the name to ask for. The
# API server serves its own loopback client a certificate that is on no disk.
SERVERS = {
    "2379": (2379, f"{PKI}/etcd/healthcheck-client", ""),
    "2380": (PEERS, f"{PKI}/etcd/peer", ""),
    "6443": (API, "", ""),
    "loopback": (API, "", "apiserver-loopback-client"),
    "10257": (10257, "", ""),
    "10259": (10259, "", ""),
    "10250": (10250, "", ""),
}


def served_certificate(port: int, client: str, asked: str, address: str) -> str:
    try:
        context = unverified_tls_context(client)
    except (OSError, ssl.SSLError):
        context = unverified_tls_context()  # a key that does not match must not hide what is served
    with socket.create_connection((address if port == PEERS else LOOPBACK, port), REQUEST_TIMEOUT) as plain:
        plain.settimeout(REQUEST_TIMEOUT)
        with context.wrap_socket(plain, server_hostname=asked or None) as stream:
            return ssl.DER_cert_to_PEM_cert(stream.getpeercert(True) or b"")


def try_client(name: str, port: int, path: str, address: str) -> Facts:
    """Ask the server that a client certificate is for with the files on the disk."""
    front_proxy = {"X-Remote-User": "cpkit", "X-Remote-Group": "system:authenticated"}
    headers = front_proxy if name == "front-proxy-client" else None
    if not name.endswith(".conf"):
        where = address if port == PEERS else LOOPBACK
        return probe(port, path, partial(unverified_tls_context, f"{PKI}/{name}"), headers, where)
    held = embedded(f"{CONFIG}/{name}")
    with in_memory(held["client-certificate"] + b"\n" + held["client-key"]) as file:

        def context() -> ssl.SSLContext:
            made = unverified_tls_context()
            made.load_cert_chain(file, password=lambda: b"-")
            return made

        return probe(port, path, context, headers)


def dial(address: str, port: int) -> str:
    """Return why a port of another node cannot be reached; empty when it can, up to TLS."""
    try:
        with socket.create_connection((address, port), 1.0) as stream:
            etcd = port == PEERS
            context = tls_context(f"{PKI}/etcd/ca.crt" if etcd else f"{PKI}/ca.crt", f"{PKI}/etcd/peer" if etcd else "")
            context.wrap_socket(stream, server_hostname=address).close()
    except (OSError, ValueError) as error:
        return describe(error)
    return ""


# The machine


def disk(path: str) -> Facts:
    """Read the room on the file system that holds, or will hold, a path."""
    there = Path(path)
    while not there.exists():
        there = there.parent
    found = os.statvfs(there)
    return {
        "path": str(there),
        "device": there.stat().st_dev,
        "size": found.f_blocks * found.f_frsize,
        "free": found.f_bavail * found.f_frsize,
        "inodes_free": found.f_favail / found.f_files if found.f_files else 1.0,
        "inodes": found.f_favail if found.f_files else -1,  # btrfs counts none
        "read_only": bool(found.f_flag & os.ST_RDONLY),
        "no_programs": bool(found.f_flag & os.ST_NOEXEC),
    }


def interfaces() -> list[Facts]:
    """List the network interfaces with their addresses in prefix notation."""
    return [
        {
            "name": link.get("ifname", ""),
            "mac": link.get("address", ""),
            "mtu": link.get("mtu", 0),
            "addresses": [f"{a['local']}/{a['prefixlen']}" for a in link.get("addr_info", []) if "local" in a],
        }
        for link in json.loads(run("ip", "-j", "address") or "[]")
    ]


def memory() -> int:
    """Bytes of memory that this machine, or the container it is, may use."""
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for path in ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"):
        limit = read_text(path).strip()
        if limit.isdigit():
            total = min(total, int(limit))
    return total


def package(name: str) -> str:
    """Tell whether a package is installed, available, missing or unknown."""
    if shutil.which(name):
        return "installed"
    if not shutil.which("apt-cache"):
        return "unknown"
    found = re.search(r"Candidate: (\S+)", run("apt-cache", "policy", name))
    return "available" if found and found.group(1) != "(none)" else "missing"


SWITCHED_OFF = re.compile(r"^install \S*/(true|false)\b", re.MULTILINE)  # as the CIS Benchmark has it for overlay


def unusable_modules() -> dict[str, list[str]]:
    """List the kernel modules that Pods need and that this kernel lacks, or may not load; a container cannot tell."""
    folder = Path("/lib/modules", platform.release())
    if not folder.is_dir():
        return {}
    needs = {name: run("modprobe", "--show-depends", name) for name in KERNEL_MODULES}
    loaded = {line.partition(" ")[0] for line in read_text("/proc/modules").splitlines()}
    sealed = read_text("/proc/sys/kernel/modules_disabled").strip() == "1"
    built_in = read_text(folder / "modules.builtin")  # nothing keeps these from working
    loadable = {name: said for name, said in needs.items() if said and f"/{name}.ko" not in built_in}
    return {
        "missing_modules": [name for name, said in needs.items() if not said],
        "blocked_modules": [
            name for name, said in loadable.items() if SWITCHED_OFF.search(said) or (sealed and name not in loaded)
        ],
    }


# cpkit_lock.py has the same list, and chooses the file that the kubelet gives to Pods.
RESOLVERS = (
    "/run/systemd/resolve/resolv.conf",
    "/etc/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
)


def loopback_dns() -> str:
    """Return the DNS server on the loopback that Pods would be given; empty where a file names others alone."""
    found = ""
    for path in RESOLVERS:
        servers = re.findall(r"^nameserver\s+(\S+)", read_text(path), re.MULTILINE)
        local = next((server for server in servers if server.startswith(("127.", "::1"))), "")
        if servers and not local:
            return ""
        found = found or local
    return found


def pods_lack_dns(kubelet_config: str) -> str:
    """Return why Pods have no server to ask for names outside the cluster; empty if they have one."""
    named = re.search(r"^resolvConf: ['\"]?([^'\"\s]+)", read_text(kubelet_config), re.MULTILINE)
    if not named:
        return ""
    servers = re.findall(r"^nameserver\s+(\S+)", read_text(named.group(1)), re.MULTILINE)
    if not Path(named.group(1)).exists():
        return f"{named.group(1)} is gone"
    if servers and all(server.startswith(("127.", "::1")) for server in servers):
        return f"{named.group(1)} names only {servers[0]}, which in a Pod is the Pod itself"
    return ""


def connections() -> list[int]:
    """Return how many connections the kernel follows, and how many it can."""
    return [int(read_text(f"/proc/sys/net/netfilter/nf_conntrack_{name}") or 0) for name in ("count", "max")]


def search_domains() -> set[str]:
    """Return the domains that this machine, and so its Pods, look for short names in."""
    lines = re.findall(r"^search\s+(.+)", "\n".join(map(read_text, RESOLVERS)), re.MULTILINE)
    return {domain.strip(".") for line in lines for domain in line.split()} - {""}


# Tools that filter packets, by how the names of their tables or chains begin.
FILTERS = {"ufw-": "ufw", "firewalld": "firewalld", "DOCKER": "docker"}
REJECT = {"xt": {"type": "target", "name": "REJECT"}}  # as iptables writes it


OWN_TABLES = {"kube-proxy", "flannel-ipv4", "flannel-ipv6", POLICY_UNIT, GUARD_UNIT}  # these let Pods through


def list_filters(*what: str) -> list[Facts]:
    """Read a part of the packet filter, as nft names it."""
    found: list[Facts] = json.loads(run("nft", "--json", "--terse", "list", *what) or "{}").get("nftables", [])
    return found


def dropped_forwards() -> list[Facts]:
    """List the chains of the packet filter that drop all forwarded packets which no rule lets through."""
    hooked = [each["chain"] for each in list_filters("chains") if each.get("chain", {}).get("hook") == "forward"]
    judging = {(chain["family"], chain["table"]) for chain in hooked if chain["table"] not in OWN_TABLES}
    tables: dict[tuple[str, str], tuple[list[Facts], list[Facts]]] = {}
    for each in (each for name in sorted(judging) for each in list_filters("table", *name)):
        for kind, name in enumerate(("chain", "rule")):
            if name in each and each[name]["family"] in ("ip", "inet"):
                home = (each[name]["family"], each[name]["table"])
                tables.setdefault(home, ([], []))[kind].append(each[name])
    dropped = []
    for home, (chains, rules) in tables.items():
        names = [home[1], *(chain["name"] for chain in chains)]
        tools = [tool for start, tool in FILTERS.items() if any(name.startswith(start) for name in names)]
        passed = {name for rule in rules if not drops(rule["expr"]) for name in named(rule["expr"])}
        for chain in chains:
            ends = (what_always_happens(rule["expr"]) for rule in rules if rule["chain"] == chain["name"])
            end = next(filter(None, ends), "")
            if chain.get("hook") == "forward" and (end or chain.get("policy")) in ("drop", "reject"):
                rule = f"rule `{end}`" if end else "policy drop"
                name = " ".join([*home, chain["name"]])
                dropped.append({"chain": name, "rule": rule, "passed": sorted(passed), "tool": (tools or [""])[0]})
    return dropped


def drops(statements: list[Facts]) -> bool:
    return any("drop" in each or "reject" in each or each == REJECT for each in statements)


def what_always_happens(statements: list[Facts]) -> str:
    """Return the verdict of a rule that has no condition; empty for other rules."""
    words = {"reject" if each == REJECT else word for each in statements for word in each} - {"counter", "log"}
    return words.pop() if len(words) == 1 and words <= {"accept", "drop", "reject"} else ""


def named(value: Any) -> Iterator[str]:
    """Yield the networks, addresses and interfaces that a rule compares with."""
    if isinstance(value, dict) and "prefix" in value:
        yield f"{value['prefix']['addr']}/{value['prefix']['len']}"
    elif isinstance(value, dict):
        for each in [value["right"]] if "right" in value else value.values():
            yield from named(each)
    elif isinstance(value, list):
        for each in value:
            yield from named(each)
    elif isinstance(value, str):
        yield value


def entries(path: str) -> list[str]:
    """List a directory, without the lost+found of a disk of its own."""
    with suppress(OSError):
        return sorted(entry.name for entry in Path(path).iterdir() if entry.name != "lost+found")
    return []


def cluster_marker() -> dict[str, str]:
    """Read the cluster and the node that this machine was set up as."""
    try:
        found = json.loads(read_text("/etc/cpkit/cluster.json") or "{}")
        return {key: str(found.get(key, "")) for key in ("name", "node", "id")}
    except (ValueError, AttributeError):
        return {"name": "(unreadable)", "node": "", "id": ""}


LISTENING = "0A"


def listeners(ports: Iterable[int]) -> list[Facts]:
    """Find the processes that listen on ports."""
    sockets = {}
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for fields in map(str.split, read_text(table).splitlines()[1:]):
            address, port = fields[1].split(":")
            if fields[3] == LISTENING and int(port, 16) in ports:
                sockets[f"socket:[{fields[9]}]"] = {"address": socket_address(address), "port": int(port, 16)}
    pids = {}
    for folder in Path("/proc").glob("[0-9]*/fd") if sockets else ():
        with suppress(OSError):  # the process may be gone
            for link in folder.iterdir():
                with suppress(OSError):  # or its descriptor
                    pids[str(link.readlink())] = int(link.parts[2])
    return [{**found, **process(pids.get(name, 0))} for name, found in sockets.items()]


def socket_address(packed: str) -> str:
    """Decode the kernel's hexadecimal form of an IP address."""
    words = [bytes.fromhex(packed[i : i + 8])[::-1] for i in range(0, len(packed), 8)]
    raw = b"".join(words) if sys.byteorder == "little" else bytes.fromhex(packed)
    return socket.inet_ntop(socket.AF_INET if len(raw) == 4 else socket.AF_INET6, raw)


def process(pid: int) -> Facts:
    executable = ""
    with suppress(OSError):
        executable = str(Path(f"/proc/{pid}/exe").readlink())
    unit = re.search(r"/([^/\n]+\.service)", read_text(f"/proc/{pid}/cgroup"))
    return {
        "pid": pid,
        "process": read_text(f"/proc/{pid}/comm").strip(),
        "executable": executable,
        "unit": unit.group(1) if unit else "",
        "command": read_text(f"/proc/{pid}/cmdline").replace("\0", " ").strip()[:120],
    }


# The sections


def health(
    role: str,
    peers: dict[str, str],
    data_dir: str,
    address: str,
    endpoint: tuple[str, int],
    dns: list[str],
    seconds: float,
    layout: str = "cpkit",
    member: bool = True,
    issuers: Iterable[list[str]] = (),
    wal_dir: str = "",
    host_paths: Mapping[str, str] | None = None,
) -> Facts:
    """Read what health judges, for so many seconds; what fails or is late is named in `missing`.

    Without `member`, etcd is not part of the control plane.
    """
    began, elsewhere = time.time(), set() if member else {2379, PEERS}
    runs = LAYOUTS[layout](address)
    HOST_PATHS.update(host_paths or {})
    MOVED.update(runs.moved() if role == "control_plane" else {})
    tasks: dict[tuple[str, str], Callable[[], Any]] = {
        ("services", ""): partial(services, role, runs, member),
        ("files", ""): lambda: compared_files(runs.encryption()),
        ("kept_change", ""): Path(BEFORE_CHANGE).is_dir,
    }
    if role == "load_balancer":
        tasks["certificates", ""] = balancer_certificates
        tasks["servers", ""] = balanced_servers
        tasks["addresses", ""] = lambda: [a.split("/")[0] for link in interfaces() for a in link["addresses"]]
    else:
        tasks["certificates", ""] = partial(certificates, runs.certificates)
        tasks["room", ""] = partial(disk, OPT)
        tasks["dns", ""] = lambda: ask_dns(runs.dns(dns[0]), *dns[1:])
        tasks["forwarding", ""] = lambda: Path("/proc/sys/net/ipv4/ip_forward").read_text().strip() == "1"
        tasks["pod_range", ""] = pod_range
        tasks["runtime", ""] = runtime
        tasks["overruled", ""] = overruled
        tasks["policy_rules", ""] = lambda: POLICY_UNIT in run("nft", "list", "tables", "ip").split()
        tasks["policy_trouble", ""] = lambda: max(map(read_text, Path("/run", POLICY_UNIT).glob("*")), default="")[:300]
        tasks["policy_status", ""] = policy_status
        tasks["pod_guard", ""] = pod_guard
        tasks["dropped_forwards", ""] = dropped_forwards
        tasks["connections", ""] = connections
        tasks["pods_lack_dns", ""] = partial(pods_lack_dns, runs.kubelet_config)
        tasks["served", "10250"] = partial(served_certificate, *SERVERS["10250"], address)
    if role == "control_plane":
        tasks["kube_nodes", ""] = partial(kube_nodes, runs.api)
        tasks["issuers", ""] = partial(ask_issuers, issuers)
        tasks["without_kubelet", ""] = without_kubelet
        tasks["earlier_timers", ""] = earlier_timers
        tasks["fsync", ""] = partial(fsync_histogram, runs)
        tasks["keys", ""] = lambda: keys(runs.encryption())
        tasks["rotation", ""] = rotation
        tasks["outdated", ""] = runs.outdated
        tasks["kept", ""] = Path(STATE, "previous").is_dir
        tasks["kept_encryption", ""] = Path(STATE, "previous-encryption").is_dir
        tasks["disk", ""] = partial(disk, data_dir)
        wal = Path(wal_dir or f"{data_dir}/member/wal")
        tasks["etcd_data", ""] = lambda: any(wal.glob("*.wal"))  # etcd's own criterion
        tasks["etcd_forgot", ""] = lambda: lacks_entries(runs.etcd_log())
        tasks["etcd_lost_address", ""] = partial(lost_address, runs.definition("etcd"))
        for name, (port, client, asked) in SERVERS.items():
            tasks["served", name] = partial(served_certificate, runs.port(port), client, asked, address)
        for name, (port, path) in runs.clients.items():
            if port in elsewhere or (name == "healthcheck-client" and not Path(f"{HEALTHCHECK_CLIENT}.crt").exists()):
                continue
            tasks["clients", name] = partial(try_client, name, runs.port(port), path, address)
        tasks["probes", "readyz"] = partial(
            probe, runs.api[1], "/readyz?verbose", partial(tls_context, f"{PKI}/ca.crt"), address=runs.api[0]
        )
        tasks["probes", "endpoint"] = partial(reach, *endpoint, 1 + len(peers))  # each API server may be the one asked
        for name, port in CONTROLLERS.items():
            tasks["probes", name] = partial(probe, port, "/healthz", unverified_tls_context)
            tasks["leases", name] = partial(lease, name, runs.api)
        for peer, where in peers.items():
            for port in {PEERS, API} - elsewhere:
                tasks["peers", f"{peer}:{port}"] = partial(dial, where, runs.port(port))
    facts, missing = in_parallel(tasks, seconds)
    public: Facts = {name: facts.pop(name) for name in ("certificates", "served") if name in facts}
    host = {**facts.pop("services", {}), **facts, "moved": MOVED, "missing": missing, "uptime": time.monotonic()}
    host["cluster"] = cluster_marker()["name"]
    return {"clock": [began, time.time()], "host": host, **public}


RUNTIME = ("containerd", "runc")
KERNEL_MODULES = ("br_netfilter", "nf_tables", "overlay", "vxlan")
# Units of other ways to run Kubernetes, each with its program and the file that says where its API is. They would fight
# for the same ports and files.
RIVALS = {
    "k3s": ("k3s", "/etc/rancher/k3s/k3s.yaml"),
    "k3s-agent": ("k3s", "/etc/systemd/system/k3s-agent.service.env"),
    "rke2-server": ("rke2", "/etc/rancher/rke2/rke2.yaml"),
    "rke2-agent": ("rke2", "/etc/rancher/rke2/config.yaml"),
    "k0scontroller": ("k0s", "/var/lib/k0s/pki/admin.conf"),
    "k0sworker": ("k0s", "/var/lib/k0s/kubelet.conf"),
    "snap.microk8s.daemon-kubelite": ("microk8s", "/var/snap/microk8s/current/credentials/client.config"),
}
LEFTOVER_UNITS = ("etcd", "kube-apiserver", "kubelet", "haproxy", "keepalived", *RIVALS)


# Whose cluster a machine belongs to, by a file that only this tool leaves. Kubespray uses kubeadm.
MAKERS = (
    ("/etc/cpkit/cluster.json", "cpkit"),
    (ETCD_SETTINGS, "kubespray"),
    (f"{CONFIG}/ssl", "kubespray"),
    ("/var/lib/kubelet/kubeadm-flags.env", "kubeadm"),
)


def served_cluster(active: set[str], listening: set[str]) -> Facts | None:
    """Tell which cluster this machine serves now, by its active units and the processes that listen."""
    joined = [path for path in (f"{CONFIG}/admin.conf", f"{CONFIG}/kubelet.conf") if Path(path).is_file()]
    tool = next((name for path, name in MAKERS if Path(path).exists()), "")
    program, config = "kubelet", joined[0] if joined else ""
    if rival := next((unit for unit in RIVALS if unit in active), ""):
        program, config = RIVALS[rival]
        tool = program
    else:
        # Static Pods outlive their kubelet, and a kubelet that belongs to no cluster only waits for kubeadm.
        parts = {name for name in listening if name == "etcd" or name.startswith("kube")}
        parts |= active if tool == "cpkit" else active & {"etcd", "kube-apiserver"}
        if "kubelet" in active and (joined or entries(f"{CONFIG}/manifests")):
            parts.add("kubelet")
        if not parts:
            return None
        tool = tool or ", ".join(sorted(parts))
    version = re.search(r"v\d+\.\d+\.\d+\S*", run(program, "--version"))
    api = re.search(r"(?:server: |K3S_URL=)['\"]?(https://[^\s'\"]+)", read_text(config))
    authority = embedded(config)["certificate-authority"].decode() if Path(config).is_file() else ""
    return {
        "tool": tool,
        "version": version.group() if version else "",
        "api": api.group(1) if api else "",
        "authority": certificate_fingerprint(authority),
    }


def preflight(
    role: str,
    data_dir: str,
    ports: list[int],
    endpoint: str,
    own_runtime: bool = True,
    issuers: Iterable[list[str]] = (),
) -> Facts:
    """Read what preflight judges before a machine becomes a node."""
    began = time.time()
    balancer = role == "load_balancer"
    packages = ("haproxy", "keepalived") if balancer else () if own_runtime else RUNTIME
    release = read_text("/etc/os-release") or read_text("/usr/lib/os-release")
    paths = {"packages": "/usr"} if balancer else {"binaries": "/opt", "state": "/var/lib"}
    paths.update({"etcd": data_dir} if role == "control_plane" else {})
    systemd = re.search(r"systemd (\d+)", run("systemctl", "--version") if Path("/run/systemd/system").is_dir() else "")
    containerd = re.search(r"\d+\.\d+\.\d+", run("containerd", "--version"))
    marker, haproxy = cluster_marker(), read_text("/etc/haproxy/haproxy.cfg")
    properties = "LoadState,ActiveState,UnitFileState,FragmentPath"
    units: list[Facts] = [
        {
            "name": unit["Id"],
            "active": unit.get("ActiveState") in ("active", "activating", "reloading"),
            "enabled": unit.get("UnitFileState") == "enabled",
            "path": unit.get("FragmentPath", ""),
        }
        for unit in systemd_units(properties, [f"{name}.service" for name in LEFTOVER_UNITS])
        if unit.get("LoadState") == "loaded"
    ]
    active = {unit["name"].replace(".service", "") for unit in units if unit["active"]}
    held = listeners(ports)
    nobody = os.urandom(8).hex()
    names = {("wildcards", domain): f"{nobody}.{domain}." for domain in search_domains()}
    names["addresses", ""] = endpoint
    resolved, _ = in_parallel(
        {key: partial(socket.getaddrinfo, name, None) for key, name in names.items()}, COMMAND_TIMEOUT
    )
    return {
        "machine": platform.machine(),
        "hostname": socket.gethostname(),
        "machine_id": read_text("/etc/machine-id").strip(),
        "os": {key: value.strip("\"'") for key, value in re.findall(r"^(\w+)=(.*)$", release, re.MULTILINE)},
        "systemd": int(systemd.group(1)) if systemd else 0,
        "memory": memory(),
        "cpus": len(os.sched_getaffinity(0)),
        "interfaces": interfaces(),
        "disks": {name: disk(path) for name, path in paths.items()},
        "listeners": held,
        "tools": [name for name in ("systemctl", "ip", "haproxy", "keepalived") if shutil.which(name)],
        "packages": {name: package(name) for name in packages},
        "etcd_data": entries(data_dir),
        "etcd_data_mounted": os.path.ismount(data_dir),
        "kubernetes": entries(CONFIG),
        "manifests": entries(f"{CONFIG}/manifests"),
        "pod_networks": [name for name in entries("/etc/cni/net.d") if name.endswith((".conf", ".conflist", ".json"))],
        "authority": first_fingerprint(f"{PKI}/ca.crt"),
        "marker_name": marker["name"],
        "marker_node": marker["node"],
        "marker_id": marker["id"],
        "units": units,
        "serves": served_cluster(active, {found["process"] for found in held}),
        "balancing_managed": "cpkit" in haproxy,
        "balancing_in_use": bool(
            re.search(r"^(frontend|listen)\s", haproxy, re.MULTILINE)
            or read_text("/etc/keepalived/keepalived.conf").strip()
        ),
        "swap": len(read_text("/proc/swaps").splitlines()) > 1,
        "unified_cgroups": Path("/sys/fs/cgroup/cgroup.controllers").is_file(),
        "containerd": containerd.group() if containerd else "",
        "runtime": runtime(),
        **unusable_modules(),
        "issuers": ask_issuers(issuers) if role == "control_plane" else {},
        "loopback_dns": loopback_dns(),
        "wildcards": sorted(resolved.get("wildcards", ())),
        "dropped_forwards": [] if balancer else dropped_forwards(),
        "resolved": sorted({str(info[4][0]) for info in resolved.get("addresses", ())}),
        "clock": [began, time.time()],
    }


def other_database(data_dir: Path) -> str:
    """Return the database that the running etcd has open, if it is not the one in this directory."""
    expected = data_dir / "member/snap/db"
    for descriptor in Path(f"/proc/{host_processes().get('etcd', 0)}/fd").glob("*"):
        with suppress(OSError):  # it may have been closed
            path = str(descriptor.readlink())
            if path.endswith("/member/snap/db") and not (expected.exists() and descriptor.samefile(expected)):
                return path
    return ""


def restore(
    data_dir: str, paths: list[str], layout: str = "cpkit", host_paths: Mapping[str, str] | None = None
) -> Facts:
    """Read what a restore needs to know before it begins; of keys, no more than digests."""
    folder = Path(data_dir).resolve()
    size = 0
    for path in folder.glob("member/**/*"):
        with suppress(FileNotFoundError):  # a log that etcd has just dropped
            size += 0 if path.is_dir() else path.lstat().st_size
    etcdutl = re.search(r"\d+\.\d+\.\d+", run(f"{OPT}/etcd/current/etcdutl", "version"))
    # The API server is upgraded first, and the scheduler installed last.
    own = {
        "etcdutl": etcdutl.group() if etcdutl else "",
        "kubernetes": version_in(os.path.realpath(f"{OPT}/kube-scheduler/current"))
        and version_in(os.path.realpath(f"{OPT}/kube-apiserver/current")),
    }
    if layout == "kubeadm":
        HOST_PATHS.update(host_paths or {})
        MOVED.update(etcd_files(""))
        names = {"etcdutl": "etcd", "kubernetes": "kube-apiserver"}
        own = {key: StaticPods("").component(name, 0)["selected"] for key, name in names.items()}
    return {
        "marker": json.loads(read_text(f"{STATE}/restore.json") or "null"),
        "cluster": cluster_marker()["name"],
        "digests": {path: sha256(place(path).read_bytes()) if place(path).exists() else "" for path in paths},
        "other_database": other_database(folder),
        "member": (folder / "member").is_dir(),
        "data_size": size,
        "data_disk": disk(str(folder if folder.is_mount() else folder.parent)),
        "snapshot_disk": disk(STATE),
        **own,
    }


if __name__ == "__main__":
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    os.environ["LC_ALL"] = "C"
    asked = json.loads(sys.argv[1])
    sections: dict[str, Any] = {"health": health, "preflight": preflight, "restore": restore}
    print(json.dumps(sections[asked.pop("section")](**asked)), flush=True)  # noqa: T201
    os._exit(0)  # a thread that still waits for an answer must not hold up the rest
