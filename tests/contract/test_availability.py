"""Measure the API's availability on a local server that stops and returns."""

import datetime as dt
import http.server
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cpkit.availability import INTERVAL, NODE_INTERVAL, TIMEOUT, WATCHED, Availability, Monitor
from cpkit.inventory.cluster import Endpoint
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from tests.contract.processes import free_port

AUTHORITY = new_authority("kubernetes", key_type="ecdsa-p256", days=1)
OTHER = new_authority("kubernetes", key_type="ecdsa-p256", days=1)
OUTAGE = 3.5 * INTERVAL


class Server:
    """A fake API server: /livez and a watch over TLS, always on the same port."""

    def __init__(self, certificate: Path) -> None:
        self._context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self._context.load_cert_chain(certificate)
        self.port = free_port()
        self.status = 200
        self.answered = threading.Event()
        self.followed = threading.Semaphore(0)  # a watch has begun
        self.ends = threading.Semaphore(0)  # one watch ends

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint("127.0.0.1", self.port)

    @contextmanager
    def up(self, idle: float = 0.0) -> Iterator[None]:
        """Serve; with `idle`, connections stay open until they have been idle for so many seconds."""
        outer = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1" if idle else "HTTP/1.0"

            def log_message(self, format: str, *args: object) -> None:  # noqa: A002
                pass

            def do_GET(self) -> None:
                if self.path == WATCHED:
                    self.follow()
                    return
                self.send_response(outer.status if self.path == "/livez" else 404)
                self.send_header("Content-Length", "0")
                self.end_headers()
                self.connection.settimeout(idle or None)  # not before: a busy machine is slow to shake hands
                outer.answered.set()

            def follow(self) -> None:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(b"{}\n")
                outer.followed.release()
                outer.ends.acquire()

        server = http.server.ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        server.socket = self._context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
            server.server_close()

    def wait(self) -> None:
        """Wait for another answer."""
        self.answered.clear()
        assert self.answered.wait(5)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Server:
    key = new_key("ecdsa-p256")
    profile = Profile("kube-apiserver", sans=("127.0.0.1",), server=True, client=False)
    path = tmp_path_factory.mktemp("watch") / "server.pem"
    path.write_text(certificate_to_pem(issue(AUTHORITY, profile, key=key, days=1)) + key_to_pem(key))
    return Server(path)


def test_an_api_that_stays_up_has_no_gap(server: Server) -> None:
    with server.up():
        monitor = Monitor(server.endpoint, AUTHORITY.certificate_pem).start()
        for _ in range(8):
            server.wait()
        measured = monitor.stop()
    assert measured.requests >= 2
    assert measured.kept.requests >= 2
    assert (measured.failed, measured.longest_gap) == (measured.kept.failed, measured.kept.longest_gap) == (0, 0.0)
    assert measured.followed is None


def test_an_outage_is_counted_and_measured_from_success_to_success(server: Server) -> None:
    monitor = Monitor(server.endpoint, AUTHORITY.certificate_pem)
    with server.up():
        monitor.start()
        server.wait()
    stopped = time.monotonic()
    time.sleep(OUTAGE)
    with server.up():
        server.wait()
        outage = time.monotonic() - stopped
        server.wait()
        measured = monitor.stop()
    assert 2 <= measured.failed < measured.requests
    assert OUTAGE - INTERVAL <= measured.longest_gap <= outage + TIMEOUT
    assert f"{measured.failed} of {measured.requests} requests failed" in str(measured)


def test_an_outage_that_never_ends_is_measured_to_the_end(server: Server) -> None:
    monitor = Monitor(server.endpoint, AUTHORITY.certificate_pem).start()
    time.sleep(OUTAGE)
    measured = monitor.stop()
    assert measured.failed == measured.requests > 1
    assert measured.longest_gap >= OUTAGE - INTERVAL


def test_an_api_that_says_it_is_not_alive_counts_as_failed(server: Server) -> None:
    server.status = 500
    try:
        with server.up():
            monitor = Monitor(server.endpoint, AUTHORITY.certificate_pem).start()
            server.wait()
            server.wait()
            measured = monitor.stop()
    finally:
        server.status = 200
    assert measured.failed == measured.requests >= 1


def test_a_server_with_a_certificate_of_another_ca_counts_as_failed(server: Server) -> None:
    with server.up():
        monitor = Monitor(server.endpoint, OTHER.certificate_pem).start()
        time.sleep(0.15)  # one or two requests
        measured = monitor.stop()
    assert measured.failed == measured.requests >= 1


def test_a_server_that_accepts_connections_and_never_answers_blocks_nothing() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monitor = Monitor(Endpoint("127.0.0.1", silent.getsockname()[1]), AUTHORITY.certificate_pem).start()
        began = dt.datetime.now(dt.UTC)
        silent.settimeout(5)
        for _ in range(2):  # a new connection, and the one to be reused
            connection, _ = silent.accept()
            connection.close()
        measured = monitor.stop()
    assert measured.failed >= 1
    assert dt.datetime.now(dt.UTC) - began < dt.timedelta(seconds=30)


def test_a_node_may_be_unavailable_in_its_own_turn_only(server: Server) -> None:
    nodes = {"cp1": server.endpoint, "cp2": server.endpoint}
    monitor = Monitor(server.endpoint, AUTHORITY.certificate_pem, nodes)
    with server.up():
        monitor.start()
        for _ in range(6):
            server.wait()
        monitor.restarting("cp1")
    time.sleep(2.2 * NODE_INTERVAL)  # each node is asked twice
    with server.up():
        for _ in range(6):
            server.wait()
        monitor.restarting("")
        measured = monitor.stop()
    changed, other = measured.nodes["cp1"], measured.nodes["cp2"]
    assert (changed.failed, other.away) == (0, 0)
    assert changed.away >= 1
    assert other.failed >= 1
    assert changed.reached
    assert other.reached
    assert changed.series
    assert other.series
    assert (sum(other.series.failed), sum(changed.series.away)) == (other.failed, changed.away)
    assert measured.series is not None
    assert (sum(measured.series.requests), sum(measured.series.failed)) == (measured.requests, measured.failed)


def test_a_node_that_never_answered_does_not_count_as_reached() -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        nowhere = Endpoint("127.0.0.1", closed.getsockname()[1])
    measured = Monitor(nowhere, AUTHORITY.certificate_pem, {"cp1": nowhere}).start().stop()
    assert not measured.nodes["cp1"].reached


def measure_with_idle_timeout(server: Server, idle: float) -> Availability:
    """Measure a server that closes connections after so many idle seconds."""
    with server.up(idle):
        monitor = Monitor(server.endpoint, AUTHORITY.certificate_pem).start()
        for _ in range(8):
            server.wait()
        return monitor.stop()


def test_a_connection_closed_while_idle_is_reopened_without_a_failure(server: Server) -> None:
    measured = measure_with_idle_timeout(server, 0.05)
    assert measured.kept.failed == 0
    assert measured.kept.reopened >= 1


def test_a_connection_is_reused(server: Server) -> None:
    measured = measure_with_idle_timeout(server, 5)
    assert measured.kept.requests >= 2
    assert (measured.kept.failed, measured.kept.reopened) == (0, 0)


def start_with_watch(server: Server) -> Monitor:
    """Start to measure with a Kubernetes watch, and wait until it has begun."""
    administrator = ssl.create_default_context(cadata=AUTHORITY.certificate_pem)
    monitor = Monitor(server.endpoint, AUTHORITY.certificate_pem, {}, administrator).start()
    assert server.followed.acquire(timeout=5)
    return monitor


def test_a_watch_that_ends_is_restarted_and_its_gap_measured(server: Server) -> None:
    with server.up():
        monitor = start_with_watch(server)
        server.ends.release()
        assert server.followed.acquire(timeout=5)
        measured = monitor.stop()
        server.ends.release()
    assert measured.followed is not None
    assert (measured.followed.cut, measured.followed.failed) == (1, 0)
    assert 0 < measured.followed.longest_gap < 5
    assert "a watch was closed 1 time" in str(measured)


def test_the_gap_of_a_watch_that_does_not_return_is_measured_to_the_end(server: Server) -> None:
    with server.up():
        monitor = start_with_watch(server)
    server.ends.release()
    time.sleep(0.5)  # the time without one
    measured = monitor.stop()
    assert measured.followed is not None
    assert measured.followed.cut == 1
    assert measured.followed.failed >= 1
    assert measured.followed.longest_gap >= 0.2
