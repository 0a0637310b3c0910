"""What HAProxy does with connections to an API server that loses its etcd, as role `load_balancer` configures it."""

import csv
import http.client
import shutil
import signal
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from jinja2 import Environment
from ruamel.yaml import YAML

from cpkit.layout.network import host_port
from cpkit.paths import ansible_root
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from tests.contract.processes import children, free_port, wait_until_listening

ROLE = ansible_root() / "roles" / "load_balancer"
HAPROXY = shutil.which("haproxy") or "/usr/sbin/haproxy"  # Debian has it in the PATH of root alone
HEALTHY = (200, b"ok")
WITHOUT_ETCD = (500, b"[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n")
SHUTTING_DOWN = (500, b"[+]ping ok\n[+]etcd ok\n[-]shutdown failed: reason withheld\nreadyz check failed\n")
ADDRESSES = {"cp1": "127.0.0.2", "cp2": "127.0.0.3", "cp3": "127.0.0.4"}


class ApiServer(ThreadingHTTPServer):
    """Answers with its name, and its health with `readyz`."""

    daemon_threads = True

    def __init__(self, name: str, port: int, context: ssl.SSLContext) -> None:
        super().__init__((ADDRESSES[name], port), Handler)
        self.name, self.readyz = name, HEALTHY
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1  # HAProxy ends a check's connection once it has the answer
    server: ApiServer

    def do_GET(self) -> None:
        status, body = self.server.readyz if self.path.startswith("/readyz") else (200, self.server.name.encode())
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


class Balancer:
    """HAProxy before three API servers."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.port, self.statistics, port = free_port(), free_port(), free_port()
        authority, key = new_authority("kubernetes", key_type="ecdsa-p256", days=1), new_key("ecdsa-p256")
        profile = Profile("kube-apiserver", sans=("kubernetes", "127.0.0.1"), server=True)
        certificate = issue(authority, profile, key=key, days=1)
        (folder / "pair.pem").write_text(certificate_to_pem(certificate) + key_to_pem(key))
        (folder / "kubernetes-ca.crt").write_text(authority.certificate_pem)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(folder / "pair.pem")
        self.context = ssl.create_default_context(cadata=authority.certificate_pem)
        self.servers = {name: ApiServer(name, port, context) for name in ADDRESSES}
        for server in self.servers.values():
            threading.Thread(target=server.serve_forever, daemon=True).start()
            cleanup.callback(server.shutdown)
        replaced = {
            ":6443": f":{port}",
            "bind :": "bind 127.0.0.1:",
            "8404": str(self.statistics),
            "/run/haproxy": str(folder),
            "/etc/haproxy": str(folder),
            "    user haproxy\n    group haproxy\n": "",
        }
        script = (ROLE / "files" / "reloaded.lua").read_text()
        configuration = rendered("haproxy.cfg.j2", cluster__endpoint_port=self.port)
        for before, after in replaced.items():
            script, configuration = script.replace(before, after), configuration.replace(before, after)
        (folder / "reloaded.lua").write_text(script)
        (folder / "haproxy.cfg").write_text(configuration)
        log = cleanup.enter_context((folder / "log").open("wb"))
        self.process = subprocess.Popen([HAPROXY, "-W", "-f", folder / "haproxy.cfg"], stdout=log, stderr=log)
        cleanup.callback(self.process.wait, 10)
        cleanup.callback(self.process.terminate)
        wait_until_listening(self.process, self.port, folder / "log")

    def page(self, path: str) -> str:
        connection = http.client.HTTPConnection("127.0.0.1", self.statistics, timeout=5)
        try:
            connection.request("GET", path)
            return connection.getresponse().read().decode()
        finally:
            connection.close()

    def reload(self) -> None:
        """Return when the new process answers."""
        before = self.worker()
        self.process.send_signal(signal.SIGUSR2)
        wait_until(lambda: self.worker() != before)

    def worker(self) -> str:
        return self.page("/stats").partition("Statistics Report for pid ")[2].partition("<")[0]

    def status(self, server: str) -> str:
        rows = csv.DictReader(self.page("/stats;csv").lstrip("# ").splitlines())
        return next(row["status"] for row in rows if (row["pxname"], row["svname"]) == ("kube-apiserver", server))

    def connect(self) -> dict[str, http.client.HTTPSConnection]:
        """Open a connection to each server."""
        opened: dict[str, http.client.HTTPSConnection] = {}
        while len(opened) < len(self.servers):
            connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=5, context=self.context)
            connection.connect()
            connection.auto_open = False
            opened.setdefault(ask(connection), connection)
        return opened


def rendered(template: str, **variables: Any) -> str:
    """A template of the role, as Ansible writes it by default."""
    environment = Environment(trim_blocks=True, keep_trailing_newline=True, autoescape=False)  # noqa: S701
    environment.filters["cpkit_host_port"] = host_port
    defaults = YAML(typ="safe").load(ROLE / "defaults" / "main.yml")
    hosts = {name: {"node_address": address} for name, address in ADDRESSES.items()}
    text = (ROLE / "templates" / template).read_text()
    return environment.from_string(text).render(defaults, hostvars=hosts, cluster__members=[*hosts], **variables)


def ask(connection: http.client.HTTPSConnection) -> str:
    """The name of the server that a connection reaches; empty if it has ended."""
    try:
        connection.request("GET", "/")
        return connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException):
        return ""


def wait_until(condition: Callable[[], bool], seconds: float = 20) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.fixture
def balancer(tmp_path: Path) -> Iterator[Balancer]:
    with ExitStack() as cleanup:
        yield Balancer(tmp_path, cleanup)


def test_connections_to_a_server_without_etcd_end_also_after_reloads(balancer: Balancer) -> None:
    """And no others, as that would cut `kubectl exec` and watches."""
    generations = [balancer.connect()]
    for _ in range(2):
        balancer.reload()
        generations.append(balancer.connect())
    balancer.servers["cp1"].readyz = WITHOUT_ETCD
    balancer.servers["cp2"].readyz = SHUTTING_DOWN
    for connections in generations:
        wait_until(lambda connection=connections["cp1"]: not ask(connection), 10)  # type: ignore[misc]
    wait_until(lambda: balancer.status("cp2") == "NOLB")
    for connections in generations:
        assert [ask(connections[name]) for name in ("cp2", "cp3")] == ["cp2", "cp3"]
        for connection in connections.values():
            connection.close()
    wait_until(lambda: len(children(balancer.process.pid)) == 1)  # no old process stays without a connection


def test_one_failed_check_after_a_reload_ends_no_connection(balancer: Balancer) -> None:
    connections = balancer.connect()
    balancer.servers["cp1"].readyz = WITHOUT_ETCD
    balancer.reload()
    wait_until(lambda: balancer.status("cp1") == "DOWN")
    balancer.servers["cp1"].readyz = HEALTHY
    wait_until(lambda: balancer.status("cp1") == "UP")
    assert [ask(connection) for connection in connections.values()] == [*connections]
