"""Rotate the CAs of a real etcd and API server: clients that trust only the old ones work until stage distrust."""

import http.client
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from cpkit.inventory.cluster import Endpoint
from cpkit.kube import Api, tls_context
from cpkit.layout.paths import PKI
from cpkit.operations.rotate_ca import EXTENSIONS, split_certificates, withdraw_cas
from cpkit.pki.authorities import Authorities, new_authorities
from cpkit.pki.ca_rotation import STAGES, CaSuccession, Generation, begin_ca_rotation
from cpkit.pki.leaves import ADMIN, NodeIdentity, embedded_credentials, node_files, rotation_files
from tests.contract.control_plane import binaries
from tests.contract.etcd_members import etcd_binary
from tests.contract.processes import free_port
from tests.unit.cases import cases

NODE = NodeIdentity("cp1", "127.0.0.1", "127.0.0.1", 6443, "10.96.0.1", "cluster.local", (), "ecdsa-p256", 365)
CAS = ("ca.crt", "etcd/ca.crt", "front-proxy-ca.crt")
START_SECONDS = 60.0  # seconds; files are read again within a minute, too
GENERATIONS: tuple[Generation, ...] = ("old", "new")


@dataclass
class Servers:
    """An etcd and an API server that trust the CAs in `trusted` and present the certificates in `pki`."""

    folder: Path
    succession: CaSuccession
    files: Mapping[str, Mapping[str, str]]  # stage -> path on a node -> content
    etcd: int = field(default_factory=free_port)
    api: int = field(default_factory=free_port)
    cleanup: ExitStack = field(default_factory=ExitStack)

    def install(self, stage: str) -> None:
        """Give the servers the certificates of a stage, and leave the CAs that they trust."""
        for path, content in self.files[stage].items():
            if path.startswith(PKI) and not path.endswith(CAS):
                self.write(f"pki{path.removeprefix(PKI)}", content)

    def trust(self, stage: str) -> None:
        """Have the servers trust what a node trusts at the end of a stage."""
        for name in CAS:
            self.write(f"trusted/{name}", self.files[stage][f"{PKI}/{name}"])

    def write(self, name: str, content: str) -> None:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        new = path.with_name(f"{path.name}.new")
        new.write_text(content)
        new.rename(path)

    def start(self, binary: Path, flags: Mapping[str, str]) -> None:
        log = self.cleanup.enter_context((self.folder / f"{binary.name}.log").open("wb"))
        words = [str(binary), *(f"--{name}={value}" for name, value in flags.items())]
        process = subprocess.Popen(words, stdout=log, stderr=log)
        self.cleanup.callback(process.wait, 10)
        self.cleanup.callback(process.kill)

    def ask(self, port: int, trusts: Generation, pair: str, path: str = "/version", *, user: str = "") -> int | str:
        """Return the HTTP status for a client that trusts one generation and presents a certificate, or the error."""
        authority = (
            (self.succession.old if trusts == "old" else self.succession.new).etcd
            if port == self.etcd
            else (self.succession.old if trusts == "old" else self.succession.new).cluster
        )
        context = ssl.create_default_context(cadata=authority.certificate_pem)
        file = self.folder / "client.pem"
        file.write_text(pair)
        context.load_cert_chain(file)
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=5, context=context)
        try:
            connection.request("GET", path, headers={"X-Remote-User": user} if user else {})
            return connection.getresponse().status
        except ssl.SSLCertVerificationError:
            return "server not trusted"
        except OSError as error:
            return type(error).__name__
        finally:
            connection.close()

    def pair(self, stage: str, name: str) -> str:
        """Return a client's certificate and key, as on a node after a stage."""
        files = self.files[stage]
        if name == "admin.conf":
            return "".join(embedded_credentials(files[ADMIN]))
        return files[f"{PKI}/{name}.crt"] + files[f"{PKI}/{name}.key"]


def wait_until(condition: Callable[[], bool], describe: Callable[[], object]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.2)


def files_by_stage(succession: CaSuccession, old: Authorities) -> dict[str, dict[str, str]]:
    """Return the files of a node before a rotation, under "", and after each stage."""
    files = {"": {file.path: file.content for file in node_files(NODE, old, {})}}
    for before, stage in zip(("", *STAGES), STAGES, strict=False):
        held, handed = files[before], succession.files(stage)
        written = rotation_files(NODE, Authorities.from_files({**held, **handed}), held, handed)
        files[stage] = {**held, **{file.path: file.content for file in written}}
    return files


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """Servers that trust only the old CAs, as kubelets and webhooks may, and present new certificates."""
    old = new_authorities(key_type="ecdsa-p256", ca_days=10)
    succession = begin_ca_rotation(old, ("cluster", "etcd", "front_proxy"), key_type="ecdsa-p256", ca_days=3650)
    servers = Servers(tmp_path_factory.mktemp("servers"), succession, files_by_stage(succession, old))
    servers.trust("")
    servers.install("issue")
    pki, trusted = servers.folder / "pki", servers.folder / "trusted"
    with servers.cleanup:
        peer = f"http://127.0.0.1:{free_port()}"
        etcd = {
            "data-dir": servers.folder / "data",
            "listen-client-urls": f"https://127.0.0.1:{servers.etcd}",
            "advertise-client-urls": f"https://127.0.0.1:{servers.etcd}",
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": f"default={peer}",
            "client-cert-auth": "true",
            "trusted-ca-file": trusted / "etcd/ca.crt",
            "cert-file": pki / "etcd/server.crt",
            "key-file": pki / "etcd/server.key",
            "unsafe-no-fsync": "true",
        }
        servers.start(etcd_binary(), {name: str(value) for name, value in etcd.items()})
        api = {
            "advertise-address": "127.0.0.1",
            "anonymous-auth": "false",
            "authorization-mode": "AlwaysAllow",
            "bind-address": "127.0.0.1",
            "client-ca-file": trusted / "ca.crt",
            "endpoint-reconciler-type": "none",
            "etcd-cafile": trusted / "etcd/ca.crt",
            "etcd-certfile": pki / "apiserver-etcd-client.crt",
            "etcd-keyfile": pki / "apiserver-etcd-client.key",
            "etcd-servers": f"https://127.0.0.1:{servers.etcd}",
            "requestheader-allowed-names": "front-proxy-client",
            "requestheader-client-ca-file": trusted / "front-proxy-ca.crt",
            "requestheader-username-headers": "X-Remote-User",
            "secure-port": str(servers.api),
            "service-account-issuer": "https://kubernetes.default.svc",
            "service-account-key-file": pki / "sa.pub",
            "service-account-signing-key-file": pki / "sa.key",
            "service-cluster-ip-range": "10.96.0.0/16",
            "tls-cert-file": pki / "apiserver.crt",
            "tls-private-key-file": pki / "apiserver.key",
        }
        server = binaries()["kube-apiserver"].path
        servers.start(server, {name: str(value) for name, value in api.items()})
        log = servers.folder / f"{server.name}.log"
        admin = servers.pair("", "admin.conf")
        wait_until(
            lambda: 200 in {servers.ask(servers.api, generation, admin, "/readyz") for generation in GENERATIONS},
            lambda: log.read_text()[-2000:],
        )
        yield servers


@cases("trusts", GENERATIONS)
def test_servers_with_new_certificates_are_trusted_with_either_ca(servers: Servers, trusts: Generation) -> None:
    assert servers.ask(servers.api, trusts, servers.pair("", "admin.conf")) == 200
    assert servers.ask(servers.etcd, trusts, servers.pair("", "etcd/healthcheck-client"), "/health") == 200


@cases("name", ["admin.conf", "apiserver-kubelet-client", "controller-manager", "front-proxy-client"])
def test_a_server_that_trusts_only_the_old_ca_accepts_new_clients_until_distrust(servers: Servers, name: str) -> None:
    user = "jane" if name == "front-proxy-client" else ""
    answers = {stage: servers.ask(servers.api, "new", servers.pair(stage, name), user=user) for stage in ("", *STAGES)}
    assert answers == {"": 200, "trust": 200, "issue": 200, "distrust": 401}


def test_after_distrust_no_server_is_trusted_with_the_old_ca(servers: Servers) -> None:
    admin, client = servers.pair("", "admin.conf"), servers.pair("", "etcd/healthcheck-client")
    servers.install("distrust")
    try:
        wait_until(
            lambda: servers.ask(servers.api, "old", admin) == "server not trusted",
            lambda: "a client that trusts only the old CA still connects",
        )
        assert servers.ask(servers.etcd, "old", client, "/health") == "server not trusted"
        assert (servers.ask(servers.api, "new", admin), servers.ask(servers.etcd, "new", client, "/health")) == (
            200,
            200,
        )
    finally:
        servers.install("issue")


def test_after_distrust_only_the_new_cas_are_published_for_aggregated_api_servers(servers: Servers) -> None:
    """API servers add to that ConfigMap what they know, and never remove anything."""
    api = Api(Endpoint("127.0.0.1", servers.api), tls_context(servers.files["issue"][ADMIN]))

    def published() -> list[frozenset[str]]:
        data = api.get(EXTENSIONS)["data"]
        return [split_certificates(data[name]) for name in ("client-ca-file", "requestheader-client-ca-file")]

    def expected(stage: str) -> list[frozenset[str]]:
        return [split_certificates(servers.files[stage][f"{PKI}/{name}"]) for name in ("ca.crt", "front-proxy-ca.crt")]

    for stage in ("issue", "distrust"):
        servers.trust(stage)
        wait_until(
            lambda: all(old <= new for old, new in zip(expected("distrust"), published(), strict=True)), published
        )
    assert all(old < new for old, new in zip(expected("distrust"), published(), strict=True)), (
        "the old CAs are still published"
    )
    withdraw_cas(api, frozenset().union(*expected("issue")) - frozenset().union(*expected("distrust")))
    assert published() == expected("distrust")
