"""The metrics relay on loopback, with a stand-in for the API server: its limits apply before authentication."""

import json
import os
import runpy
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from tests.contract.artifact_server import Site, serve

SCRIPT = Path(__file__).parents[2] / "roles/metrics_relay/files/metrics_relay.py"
METRICS = b"etcd_server_has_leader 1\n"
REQUEST = b"GET /metrics/etcd HTTP/1.1\r\n"
PATIENCE = 15  # seconds; shorter than the 20 that an authenticated client gets


class Api(BaseHTTPRequestHandler):
    """Allows the tokens that begin with `reader`, and authenticates `nobody`."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        token = self.headers["Authorization"].removeprefix("Bearer ")
        self.server.reviews[token] += 1
        allowed = token.startswith("reader")
        self.send_response(201 if allowed or token == "nobody" else 401)
        self.end_headers()
        self.wfile.write(json.dumps({"status": {"allowed": allowed}}).encode())

    def log_message(self, *_):
        pass


@dataclass
class Relay:
    pki: Path
    api_tls: ssl.SSLContext = field(default_factory=lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    reviews: Counter = field(default_factory=Counter)
    stack: ExitStack = field(default_factory=ExitStack)
    process: subprocess.Popen = None
    port: int = 0
    trust: ssl.SSLContext = None

    def replace_ca(self):
        """Give the relay and the API server certificates from a new CA, by renaming files as a rotation does."""
        authority, key = new_authority("test-ca", key_type="ecdsa-p256", days=1), new_key("ecdsa-p256")
        certificate = issue(authority, Profile("node", sans=("127.0.0.1",), server=True), key=key, days=1)
        files = {
            "ca.crt": authority.certificate_pem,
            "kubelet.key": key_to_pem(key),
            "kubelet.crt": certificate_to_pem(certificate),
        }
        for name, text in files.items():
            (self.pki / "new").write_text(text)
            (self.pki / "new").replace(self.pki / name)
        self.trust = ssl.create_default_context(cafile=self.pki / "ca.crt")
        self.api_tls.load_cert_chain(self.pki / "kubelet.crt", self.pki / "kubelet.key")

    def start(self, **env):
        argv = [sys.executable, "-IS", SCRIPT, self.pki / "settings.json"]
        inherited = {name: value for name, value in os.environ.items() if name != "CREDENTIALS_DIRECTORY"}
        self.process = self.stack.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE, env=inherited | env))
        self.stack.callback(self.process.kill)
        self.port = int(self.process.stdout.readline().rpartition(b":")[2])

    def get(self, token, path="/metrics/etcd", source="127.0.0.1"):
        options = {"context": self.trust, "timeout": PATIENCE, "source_address": (source, 0)}
        with closing(HTTPSConnection("127.0.0.1", self.port, **options)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
            response = connection.getresponse()
            return response.status, response.read()

    def connect(self, source="127.0.0.1", *, tls=False):
        connection = socket.create_connection(("127.0.0.1", self.port), PATIENCE, (source, 0))
        if tls:
            connection = self.trust.wrap_socket(connection, server_hostname="127.0.0.1")
        return self.stack.enter_context(connection)


@pytest.fixture
def relay(tmp_path):
    relay = Relay(tmp_path)
    relay.replace_ca()
    with relay.stack, ThreadingHTTPServer(("127.0.0.1", 0), Api) as api, serve(Site({"/metrics": METRICS})) as etcd:
        api.socket, api.reviews = relay.api_tls.wrap_socket(api.socket, server_side=True), relay.reviews
        api.socket.listen(64)
        threading.Thread(target=api.serve_forever, args=(0.02,), daemon=True).start()
        settings = {
            "address": "127.0.0.1",
            "port": 0,
            "pki": str(tmp_path),
            "api": f"https://127.0.0.1:{api.server_address[1]}",
            "sources": {"etcd": etcd.url},
            "balancers": {},
        }
        (tmp_path / "settings.json").write_text(json.dumps(settings))
        relay.start()
        yield relay
        api.shutdown()


def is_closed(connection):
    """Wait for the relay to close a connection; TimeoutError if it does not."""
    with suppress(ConnectionError, ssl.SSLError):
        return connection.recv(1) == b""
    return True


def test_the_api_server_decides_who_may_read_metrics(relay):
    assert [relay.get(token)[0] for token in ("", "wrong", "nobody")] == [401, 401, 403]
    assert relay.get("reader") == (200, METRICS)
    assert relay.get("reader", "/metrics/other")[0] == 404
    assert relay.reviews == {"wrong": 1, "nobody": 1, "reader": 1}


def test_concurrent_scrapes_succeed(relay):
    with ThreadPoolExecutor(10) as pool:
        assert {*pool.map(relay.get, ["reader"] * 40)} == {(200, METRICS)}


@pytest.mark.parametrize(
    ("sources", "count", "tls"),
    [(1, 100, False), (1, 40, True), (30, 10, False)],
    ids=["same address", "after the handshake", "many addresses"],
)
def test_idle_connections_do_not_block_a_scrape(relay, sources, count, tls):
    for number in range(1, sources + 1):
        for _ in range(count):
            relay.connect(f"127.0.0.{number}", tls=tls)
    assert relay.get("reader") == (200, METRICS)


def test_a_flood_closes_only_connections_from_its_own_address(relay):
    scraper = relay.connect(tls=True)
    flood = [relay.connect("127.0.0.2") for _ in range(64)]
    assert is_closed(flood[31])
    scraper.sendall(REQUEST + b"Authorization: Bearer reader\r\n\r\n")
    assert scraper.recv(12) == b"HTTP/1.0 200"


def test_slow_clients_are_disconnected(relay):
    silent, handshake, headers = relay.connect(), relay.connect(), relay.connect(tls=True)
    handshake.sendall(b"\x16\x03\x01\x10\x00")  # a TLS record of 4 KiB begins
    headers.sendall(REQUEST + b"X-Slow: ")
    dripping, deadline = {handshake, headers}, time.monotonic() + PATIENCE
    while dripping and time.monotonic() < deadline:
        time.sleep(0.1)
        for connection in [*dripping]:
            try:
                connection.sendall(b"a")
            except OSError:
                dripping.remove(connection)
    assert not dripping
    assert is_closed(silent)


@pytest.mark.parametrize(
    "head",
    [REQUEST + b"X: " + b"a" * 17_000, REQUEST + b"X: %s\r\n" % (b"a" * 1000) * 17, b"GET /" + b"a" * 17_000],
    ids=["one header", "many headers", "request line"],
)
def test_a_request_of_more_than_16_kib_is_refused_before_it_ends(relay, head):
    connection = relay.connect(tls=True)
    connection.sendall(head)
    with suppress(ConnectionError, ssl.SSLError):
        assert connection.recv(12) in {b"HTTP/1.0 431", b""}
    assert relay.get("reader" + "a" * 15_000)[0] == 200


def test_an_oversized_token_never_reaches_the_api_server(relay):
    with suppress(ConnectionError, ssl.SSLError):  # the relay does not read the rest
        assert relay.get("reader" + "a" * 17_000)[0] == 431
    assert not relay.reviews


def test_a_repeated_invalid_token_is_not_reviewed_each_time(relay):
    assert {relay.get("wrong")[0] for _ in range(50)} == {401}
    assert relay.reviews["wrong"] < 10
    assert relay.get("reader")[0] == 200


def test_invalid_tokens_use_up_only_the_reviews_of_their_own_address(relay):
    began = time.monotonic()
    assert relay.get("reader")[0] == 200
    assert {relay.get(f"wrong-{number}")[0] for number in range(60)} == {401, 429}
    assert relay.reviews.total() <= 1 + 20 + (time.monotonic() - began)
    assert relay.get("reader")[0] == 200
    assert relay.get("reader-2", source="127.0.0.2")[0] == 200


def test_invalid_tokens_from_many_addresses_do_not_lock_out_a_known_scraper(relay):
    began = time.monotonic()
    assert relay.get("reader")[0] == 200
    assert {relay.get(f"wrong-{number}", source=f"127.0.0.{number}")[0] for number in range(2, 250)} == {401, 429}
    assert relay.reviews.total() <= 60 + 3 * (time.monotonic() - began)
    assert [relay.get(f"reader-{number}")[0] for number in range(5)] == [200] * 5


def test_it_serves_the_certificate_of_a_new_ca(relay):
    relay.replace_ca()
    deadline, answer = time.monotonic() + PATIENCE, None
    while not answer and time.monotonic() < deadline:
        with suppress(ssl.SSLCertVerificationError):
            answer = relay.get("reader")
    assert answer == (200, METRICS)


def test_it_exits_cleanly_when_the_key_from_systemd_is_outdated(relay, tmp_path):
    credentials = tmp_path / "credentials"
    credentials.mkdir()
    (tmp_path / "kubelet.key").rename(credentials / "kubelet.key")
    relay.start(CREDENTIALS_DIRECTORY=str(credentials))
    assert relay.get("reader") == (200, METRICS)
    relay.replace_ca()
    assert relay.process.wait(PATIENCE) == 0


@pytest.mark.parametrize(
    ("seconds", "answer", "statuses"),
    [(59, 401, [200, 401]), (61, 401, [401, 401]), (3599, 502, [200, 503]), (3601, 502, [503, 503])],
    ids=["fresh", "revoked", "API outage", "long API outage"],
)
def test_consent_lasts_a_minute_or_an_hour_without_the_api_server(monkeypatch, seconds, answer, statuses):
    answers = iter([(201, b'{"status": {"allowed": true}}'), (answer, b""), (answer, b"")])
    tokens = runpy.run_path(str(SCRIPT))["Tokens"](lambda _: next(answers))
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)
    assert tokens.judge("Bearer known", "127.0.0.1") == 200
    monkeypatch.setattr(time, "monotonic", lambda: seconds)
    assert [tokens.judge(f"Bearer {name}", "127.0.0.1") for name in ("known", "new")] == statuses
