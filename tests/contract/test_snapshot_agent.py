"""The agent that reads nodes, and what is made of its certificates, clocks and etcd revisions."""

import ast
import hashlib
import os
import socket
import sys
import threading
import time
import tracemalloc
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from cpkit.errors import CpkitError
from cpkit.inventory.cluster import Node, SshTarget
from cpkit.paths import ansible_root
from cpkit.snapshot.agent import control_plane, pki, preflight, services, system, web
from cpkit.snapshot.agent.health import read_health
from cpkit.snapshot.agent.restore import read_restore
from cpkit.snapshot.certificates import parse_certificates
from cpkit.snapshot.etcd import CommonRevision
from cpkit.snapshot.model import MachineFacts, Pem, Report, clock_offset
from cpkit.snapshot.remote import PythonMissing, agent_sources, run_agent
from cpkit.snapshot.restore import RestoreFacts
from cpkit.ssh import Completed, Connection, connect
from tests.contract.sshd import Sshd

FOREVER = datetime(2100, 1, 1, tzinfo=UTC)
Pair = tuple[str, ec.EllipticCurvePrivateKey]


def make_certificate(name: str, *, by: Pair | None = None, sans: tuple[str, ...] = ()) -> Pair:
    """Return a certificate and its key, signed by another pair or self-signed."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    issuer = x509.load_pem_x509_certificate(by[0].encode()).subject if by else subject
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 7, datetime(2020, 1, 1, tzinfo=UTC), FOREVER)
    if sans:
        names = x509.SubjectAlternativeName([x509.DNSName(san) for san in sans])
        builder = builder.add_extension(names, critical=False)
    signed = builder.sign(by[1] if by else key, SHA256())
    return signed.public_bytes(Encoding.PEM).decode(), key


def pem_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


CA, OTHER = make_certificate("ca"), make_certificate("other")
LEAF = make_certificate("leaf", by=CA, sans=("a.example",))
PKI = "/etc/kubernetes/pki"


@pytest.mark.parametrize("module", agent_sources())
def test_the_agent_is_python_3_9_and_imports_only_the_standard_library_and_itself(module: str) -> None:
    tree = ast.parse(agent_sources()[module], feature_version=(3, 9))
    imported = {node.module or "" for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    imported |= {alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names}
    assert {name.split(".")[0] for name in imported - {*agent_sources()}} <= sys.stdlib_module_names


def test_code_for_nodes_has_the_syntax_of_python_3_9() -> None:
    patterns = ("roles/*/files/*.py", "playbooks/plugins/module*/*.py")
    paths = [path for pattern in patterns for path in ansible_root().glob(pattern)]
    assert paths
    for path in paths:
        ast.parse(path.read_text(), path, feature_version=(3, 9))


@pytest.fixture(scope="module")
def node(server: Sshd) -> Iterator[Connection]:
    with connect(server.node()) as connection:
        yield connection


@pytest.mark.parametrize("role", ["load_balancer", "control_plane", "worker"])
def test_health_facts_are_read_from_any_machine(node: Connection, role: str) -> None:
    arguments = {"role": role, "peers": {"cp2": "127.0.0.1"}, "data_dir": "/", "address": "127.0.0.1", "seconds": 2}
    arguments["dns"] = ["127.0.0.1", "kubernetes.default.svc.cluster.local"]
    arguments["endpoint"] = ["127.0.0.1", 1]
    report = run_agent(node, partial(read_health, **arguments), Report, timeout=30)
    assert report.host.uptime > 0
    bugs = ("AttributeError", "KeyError", "ModuleNotFoundError", "NameError", "TypeError")
    assert not [reason for reason in report.host.missing.values() if reason.startswith(bugs)]


def test_arguments_reach_the_agent_unchanged_and_never_appear_in_argv(node: Connection) -> None:
    secret = "s3cr3t '\" \\n \n \u00e9 \U0001f511 {x} $(id)"
    assert run_agent(node, partial(system.first_match, pattern="(?s)(.*)", text=secret), str, timeout=30) == secret
    argv = run_agent(node, partial(system.read_text, path="/proc/self/cmdline"), str, timeout=30)
    assert "read_text" in argv
    assert "cmdline" not in argv


def test_facts_for_a_restore_are_read(node: Connection, tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    (tmp_path / "member/db").write_bytes(b"12345")
    paths = [str(tmp_path / "member/db"), "/absent"]
    facts = run_agent(node, partial(read_restore, data_dir=str(tmp_path), paths=paths), RestoreFacts, timeout=30)
    assert (facts.member, facts.data_size, facts.marker) == (True, 5, None)
    assert facts.digests == {paths[0]: hashlib.sha256(b"12345").hexdigest(), "/absent": ""}


def test_a_search_domain_with_a_wildcard_record_is_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text("nameserver 192.0.2.53\nsearch plain.test wild.test.\n")
    monkeypatch.setattr(preflight, "RESOLVERS", [f"{tmp_path}/resolv.conf"])

    def look_up(name: str, _port: None) -> list[tuple[object, ...]]:
        if name.endswith(".wild.test.") or name == "192.0.2.7":
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("192.0.2.7", 0))]
        raise socket.gaierror("Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    facts = preflight.read_preflight("worker", "/nowhere", [], "192.0.2.7")
    assert (facts["wildcards"], facts["resolved"]) == (["wild.test"], ["192.0.2.7"])


def test_facts_for_preflight_are_read(node: Connection) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        arguments = {"role": "control_plane", "data_dir": "/nowhere/etcd", "ports": [port], "endpoint": "192.0.2.7"}
        facts = run_agent(node, partial(preflight.read_preflight, **arguments), MachineFacts, timeout=30)
    assert facts.hostname == socket.gethostname()
    assert facts.memory > 100 * 2**20
    assert facts.disks["etcd"].path == "/"
    assert facts.resolved == ("192.0.2.7",)
    listener = facts.listeners[0]
    assert (listener.address, listener.port, listener.pid) == ("127.0.0.1", port, os.getpid())


def test_an_agent_that_fails_names_the_reason(node: Connection) -> None:
    with pytest.raises(CpkitError, match=r"cannot gather facts: TypeError: .* 'peers'"):
        run_agent(node, partial(read_health, role="load_balancer"), Report, timeout=30)


@pytest.mark.parametrize(
    ("version", "problem"), [("Python 3.6.8", "Python 3.6.8 is older"), ("", "python3 is missing")]
)
def test_a_python_that_cannot_run_the_agent_is_named(version: str, problem: str) -> None:
    class OldNode:
        node = Node("cp1", "", "control_plane", SshTarget(""))

        def run(self, argv: list[str], **_: object) -> Completed:
            return Completed(0, version.encode(), b"") if "--version" in argv else Completed(1, b"", b"SyntaxError")

    with pytest.raises(PythonMissing, match=problem):
        run_agent(cast("Connection", OldNode()), partial(read_health), Report, timeout=1)


@pytest.mark.parametrize(("address", "lost"), [("127.0.0.1", ""), ("192.0.2.7", "192.0.2.7")])
def test_an_address_of_etcd_that_has_gone_from_the_machine_is_named(tmp_path: Path, address: str, lost: str) -> None:
    unit = tmp_path / "etcd.service"
    assert control_plane.lost_address(str(unit)) == ""
    unit.write_text(f"ExecStart=etcd \\\n  --listen-peer-urls=https://{address}:2380\n")
    assert control_plane.lost_address(str(unit)) == lost


def test_only_conditions_that_keep_pods_away_count_as_pressure() -> None:
    true = ("Ready", "Drained", "MaintenancePlanned", "KernelDeadlock", "DiskPressure", "NetworkUnavailable")
    conditions = [{"type": name, "status": str(name in true)} for name in (*true, "MemoryPressure", "PIDPressure")]
    info = {"kubeletVersion": "v1.37.2", "containerRuntimeVersion": "containerd://2.1.4"}
    node = control_plane.kube_node({"metadata": {}, "spec": {}, "status": {"conditions": conditions, "nodeInfo": info}})
    assert (node["ready"], node["pressure"]) == (True, ["DiskPressure", "NetworkUnavailable"])


def test_digests_of_flags_ignore_their_order_and_each_nodes_own_values() -> None:
    one = services.flags(b"kube-apiserver\0--advertise-address=10.0.0.1\0--etcd-servers=a,b\0--profiling=false\0")
    two = services.flags(b"kube-apiserver\0--advertise-address=10.0.0.2\0--etcd-servers=b,a\0--profiling=false\0")
    assert one == two
    assert set(one) == {"etcd-servers", "profiling"}
    assert "false" not in one.values()


def test_a_missing_signing_key_is_reported_only_if_the_controllers_sign(tmp_path: Path) -> None:
    key = tmp_path / "ca.key"
    unit = f"ExecStart=/opt/x \\\n  --cluster-signing-key-file={key} \\\n  --controllers=*,tokencleaner{{off}} \\\n"
    assert services.missing_signing_key(unit.format(off="")) == str(key)
    for off in (",-csrsigning", ",-certificatesigningrequest-signing-controller,bootstrapsigner"):
        assert services.missing_signing_key(unit.format(off=off)) == ""
    assert services.missing_signing_key(unit.format(off=",-csrcleaner")) == str(key)
    key.touch()
    assert services.missing_signing_key(unit.format(off="")) == ""
    assert services.missing_signing_key("ExecStart=/opt/x --controllers=*") == ""


@pytest.mark.parametrize(
    ("path", "version"),
    [("/opt/cpkit/etcd/3.6.16/etcd", "3.6.16"), ("/opt/cpkit/etcd/3.6.16", "3.6.16"), ("/usr/bin/etcd", "")],
)
def test_versions_are_read_from_paths(path: str, version: str) -> None:
    assert services.version_in(path) == version


def test_a_key_is_compared_with_its_certificate_in_memory() -> None:
    assert pki.match_key(LEAF[0].encode(), pem_of(LEAF[1])) == "match"
    assert pki.match_key(LEAF[0].encode(), pem_of(CA[1])) == "mismatch"
    assert pki.match_key(LEAF[0].encode(), b"rubbish") == "unreadable"


def test_a_fact_that_fails_or_is_late_is_missing_and_hides_no_other() -> None:
    never = threading.Event()
    facts, missing = system.in_parallel(
        {
            ("good", ""): lambda: 1,
            ("parts", "a"): lambda: 2,
            ("parts", "b"): lambda: 1 / 0,
            ("late", ""): lambda: never.wait(30),
        },
        seconds=1,
    )
    never.set()
    assert facts == {"good": 1, "parts": {"a": 2}}
    assert set(missing) == {"parts:b", "late"}
    assert missing["parts:b"] == "ZeroDivisionError: division by zero"


def test_a_server_that_never_answers_ends_in_a_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        start = time.monotonic()
        with pytest.raises(TimeoutError):
            web.http_get(server.getsockname()[1], "/metrics", timeout=0.1)
        assert time.monotonic() - start < 2


def test_a_short_response_does_not_allocate_the_whole_size_limit() -> None:
    def respond(server: socket.socket) -> None:
        with server.accept()[0] as client:
            client.recv(4096)
            client.sendall(b"HTTP/1.0 200 OK\r\n\r\nok")

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=respond, args=(server,), daemon=True).start()
        tracemalloc.start()
        try:
            assert web.http_get(server.getsockname()[1], "/") == (200, "ok", "")
            assert tracemalloc.get_traced_memory()[1] < web.LARGEST_RESPONSE / 10
        finally:
            tracemalloc.stop()


def test_a_closed_port_is_reported_in_words() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    assert control_plane.dial("127.0.0.1", port) == "Connection refused"


def test_certificates_are_matched_with_the_ca_file_that_signed_them() -> None:
    parsed = parse_certificates(
        (
            Pem(f"{PKI}/ca.crt", CA[0], "match"),
            Pem(f"{PKI}/etcd/ca.crt", OTHER[0], "absent"),
            Pem(f"{PKI}/apiserver.crt", LEAF[0], "match"),
            Pem(f"{PKI}/scheduler.crt", make_certificate("stray")[0], "mismatch"),
            Pem(f"{PKI}/broken.crt", "nothing", "absent"),
        )
    )
    by_path = {certificate.path.removeprefix(f"{PKI}/"): certificate for certificate in parsed}
    assert by_path["apiserver.crt"].signed_by == f"{PKI}/ca.crt"
    assert by_path["apiserver.crt"].sans == ("a.example",)
    assert by_path["apiserver.crt"].not_after == FOREVER.timestamp()
    assert by_path["etcd/ca.crt"].signed_by == f"{PKI}/etcd/ca.crt"
    assert by_path["scheduler.crt"].signed_by == ""
    assert by_path["broken.crt"].error


def test_any_ca_of_a_bundle_may_have_signed_a_certificate() -> None:
    parsed = parse_certificates((Pem(f"{PKI}/ca.crt", OTHER[0] + CA[0]), Pem(f"{PKI}/apiserver.crt", LEAF[0])))
    assert [(certificate.subject, certificate.signed_by) for certificate in parsed] == [
        ("CN=other", f"{PKI}/ca.crt"),
        ("CN=ca", f"{PKI}/ca.crt"),
        ("CN=leaf", f"{PKI}/ca.crt"),
    ]


@pytest.mark.parametrize("offset", [-100.0, 0.0, 0.3])
def test_the_true_offset_of_a_clock_lies_within_the_error(offset: float) -> None:
    sent, start, ended, back = 1000.0, 1000.2, 1000.5, 1000.55
    clock = clock_offset((start + offset, ended + offset), sent, back)
    assert abs(clock.offset - offset) <= clock.error
    assert clock.error == pytest.approx((0.2 + 0.05) / 2)


def test_the_readers_agree_on_the_lowest_revision() -> None:
    common = CommonRevision(("cp1", "cp2", "cp3"), timeout=30)
    for name, revision in (("cp1", 12), ("cp2", None), ("cp3", 10)):
        common.report(name, revision)
    assert common.wait() == 10


def test_a_late_reader_is_not_waited_for_and_uses_the_agreed_revision() -> None:
    common = CommonRevision(("cp1", "cp2"), timeout=0.02)
    common.report("cp1", 12)
    assert common.wait() == 12
    common.report("cp2", 9)
    assert common.wait() == 12


def test_only_the_first_revision_of_a_member_counts() -> None:
    common = CommonRevision(("cp1",), timeout=30)
    common.report("cp1", None)
    common.report("cp1", 5)
    assert common.wait() is None
