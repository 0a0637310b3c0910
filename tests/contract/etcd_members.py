"""Run real etcd members on loopback, with mTLS."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cpkit.binaries.cache import ETCD, Cache, Target, host_arch
from cpkit.etcd.client import EtcdError, MemberClient
from cpkit.versions import version_table
from tests.contract.processes import START_SECONDS, free_port

UNNAMED_HOST = "127.0.0.9"  # members also listen here, but it is not among their SANs


@dataclass(frozen=True)
class Authority:
    """A CA for the members' certificates."""

    name: str
    key: ec.EllipticCurvePrivateKey = field(default_factory=lambda: ec.generate_private_key(ec.SECP256R1()))

    @property
    def certificate(self) -> x509.Certificate:
        return self._sign(self.name, self.key.public_key(), x509.BasicConstraints(ca=True, path_length=None))

    def ca(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    def leaf(self, name: str) -> tuple[bytes, bytes]:
        """Issue a certificate and key for clients and servers on loopback, as PEM."""
        key = ec.generate_private_key(ec.SECP256R1())
        addresses = [x509.IPAddress(IPv4Address(f"127.0.0.{number}")) for number in range(1, 8)]
        names = [x509.DNSName(name), x509.DNSName("localhost"), *addresses]
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        cert = self._sign(name, key.public_key(), x509.SubjectAlternativeName(names), usage)
        pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return cert.public_bytes(serialization.Encoding.PEM), pem

    def _sign(self, name: str, public: ec.EllipticCurvePublicKey, *extensions: x509.ExtensionType) -> x509.Certificate:
        def common(text: str) -> x509.Name:
            return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])

        now = datetime.now(UTC)
        builder = (
            x509.CertificateBuilder(common(self.name), common(name), public, x509.random_serial_number())
            .not_valid_before(now - timedelta(minutes=5))
            .not_valid_after(now + timedelta(hours=1))
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self.key, hashes.SHA256())


@dataclass(frozen=True)
class EtcdMember:
    """A running etcd member."""

    name: str
    port: int
    peer_url: str
    process: subprocess.Popen[bytes]
    authority: Authority

    def client(self, *, timeout: float = 2.0) -> MemberClient:
        cert, key = self.authority.leaf("client")
        ca = self.authority.ca()
        return MemberClient("127.0.0.1", self.port, ca=ca, cert=cert, key=key, timeout=timeout, node=self.name)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Freeze the member with SIGSTOP: its socket still accepts connections, but it never responds."""
        os.kill(self.process.pid, signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)  # wait until all of its threads have stopped
        try:
            yield
        finally:
            os.kill(self.process.pid, signal.SIGCONT)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait(10)


@dataclass
class LocalEtcd:
    """etcd members that run under one directory."""

    binary: Path
    root: Path
    authority: Authority = field(default_factory=lambda: Authority("etcd-ca"))
    peers: dict[str, str] = field(default_factory=dict)
    flags: dict[str, str] = field(default_factory=dict)  # extra flags for every member
    data: dict[str, Path] = field(default_factory=dict)  # member -> non-default data directory
    cleanup: ExitStack = field(default_factory=ExitStack)

    def add_peer(self, name: str, host: str = "127.0.0.1") -> str:
        """Choose a member's peer URL."""
        self.peers[name] = f"https://{host}:{free_port()}"
        return self.peers[name]

    def start(self, name: str, *, state: str = "new") -> EtcdMember:
        """Start a member that has a peer URL, without waiting for it."""
        home = self.root / name
        home.mkdir()
        cert, key = self.authority.leaf(name)
        for file, content in (("ca.crt", self.authority.ca()), ("tls.crt", cert), ("tls.key", key)):
            (home / file).write_bytes(content)
        port = free_port()
        log = self.cleanup.enter_context((home / "log").open("wb"))
        process = subprocess.Popen(self._argv(name, port, home, state), stdout=log, stderr=log)
        member = EtcdMember(name, port, self.peers[name], process, self.authority)
        self.cleanup.callback(member.stop)
        return member

    def _argv(self, name: str, port: int, home: Path, state: str) -> list[str]:
        tls = {"trusted-ca-file": "ca.crt", "cert-file": "tls.crt", "key-file": "tls.key"}
        flags = {
            "name": name,
            "data-dir": str(self.data.get(name, home / "data")),
            "initial-cluster": ",".join(f"{peer}={url}" for peer, url in self.peers.items()),
            "initial-cluster-state": state,
            "initial-advertise-peer-urls": self.peers[name],
            "listen-peer-urls": self.peers[name],
            "listen-client-urls": f"https://127.0.0.1:{port},https://{UNNAMED_HOST}:{port}",
            "advertise-client-urls": f"https://127.0.0.1:{port}",
            "client-cert-auth": "true",
            "peer-client-cert-auth": "true",
            "unsafe-no-fsync": "true",
            "log-level": "warn",
            **{flag: str(home / file) for flag, file in tls.items()},
            **{f"peer-{flag}": str(home / file) for flag, file in tls.items()},
            **self.flags,
        }
        return [str(self.binary), *(f"--{flag}={value}" for flag, value in flags.items())]


@contextmanager
def local_etcd(binary: Path, root: Path) -> Iterator[LocalEtcd]:
    """Provide a directory for etcd members, and stop them all on exit."""
    local = LocalEtcd(binary, root)
    with local.cleanup:
        yield local


def wait_for_quorum(member: EtcdMember) -> None:
    """Wait until the member serves a linearizable read."""
    deadline = time.monotonic() + START_SECONDS
    with member.client(timeout=1.0) as client:
        while True:
            try:
                client.probe()
            except EtcdError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.05)
            else:
                return


def etcd_binary() -> Path:
    """Return the cached etcd of the default Kubernetes minor."""
    table = version_table()
    target = Target(ETCD, table.minors[table.default].etcd, host_arch())
    entry = Cache.default().lookup(target)
    if entry is None:
        pytest.fail(f"{target} is not in the cache; fetch it first: cpkit artifacts fetch")
    return entry.directory / "etcd"
