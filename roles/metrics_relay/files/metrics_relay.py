"""Serve the metrics of loopback-only services over TLS, at /metrics/NAME: metrics_relay.py SETTINGS.

The API server authorizes clients: their token must be allowed to get /metrics. etcd's metrics matter most while the
API is down, so tokens that were allowed within the last hour are still accepted then.

Any Pod can connect, so connections, headers and token reviews are limited before a client is authenticated.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
import ssl
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection, LineTooLong
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Callable

REVIEW = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
ACCESS_REVIEW = json.dumps({"spec": {"nonResourceAttributes": {"path": "/metrics", "verb": "get"}}})
FRESH, WITHOUT_API = 60.0, 3600.0  # seconds for which an authorization is cached
TIMEOUT = 3.0  # seconds; Prometheus waits for 10
REJECTED = 10.0  # seconds for which an invalid token is not reviewed again
CLIENTS, CLIENT_TIME = 32, 20.0  # authenticated clients at once, and the seconds that each of them gets
PENDING, PENDING_PER_SOURCE = 256, 32  # connections that are not authenticated yet
HEAD_TIME, LARGEST_HEAD = 3.0, 16 << 10  # seconds for the TLS handshake and the headers together; bytes of headers
REVIEWS, REVIEWS_PER_SOURCE = (60, 3.0), (20, 1.0)  # of unknown tokens: in a burst, and per second after that
TICK = 0.5  # seconds between checks of the deadlines and the certificate
LARGEST = 16 << 20  # bytes of a service's metrics; etcd has 0.2 MiB
SAMPLE = re.compile(rb"^(haproxy_\w+)(?:\{(.*)\})? ", re.MULTILINE)


def fetch(url: str, context: ssl.SSLContext, token: str = "", body: str | None = None) -> tuple[int, bytes]:
    """Return a response's status and body, or 502 with the reason if the request fails."""
    parts, headers = urlsplit(url), {"Content-Type": "application/json"}
    connection = HTTPConnection(parts.netloc, timeout=TIMEOUT)
    if parts.scheme == "https":  # tokens are never sent in clear text
        connection = HTTPSConnection(parts.netloc, timeout=TIMEOUT, context=context)
        headers.update({"Authorization": token} if token else {})
    try:
        with closing(connection):
            connection.request("POST" if body else "GET", parts.path, body, headers)
            response = connection.getresponse()
            text = response.read(LARGEST + 1)
    except (OSError, HTTPException, ValueError) as error:
        return HTTPStatus.BAD_GATEWAY, f"{parts.netloc}: {type(error).__name__}\n".encode()
    return (response.status, text) if len(text) <= LARGEST else (HTTPStatus.BAD_GATEWAY, b"too many metrics\n")


@dataclass
class Client:
    source: str
    deadline: float
    authenticated: bool = False


class Connections:
    """The open connections, oldest first. A new one is never refused: an unauthenticated one makes room for it."""

    def __init__(self) -> None:
        self.clients: dict[socket.socket, Client] = {}
        self.lock = threading.Lock()

    def add(self, connection: socket.socket, source: str) -> None:
        with self.lock:
            self.clients[connection] = Client(source, time.monotonic() + HEAD_TIME)
            pending = {other: client.source for other, client in self.clients.items() if not client.authenticated}
            busiest, count = Counter(pending.values()).most_common(1)[0]
            if count > PENDING_PER_SOURCE or len(pending) > PENDING:
                self._hang_up(next(other for other, address in pending.items() if address == busiest))

    def extend(self, connection: socket.socket) -> None:
        """Allow time for the review and the response, now that the request is complete."""
        with self.lock:
            if client := self.clients.get(connection):
                client.deadline = time.monotonic() + CLIENT_TIME

    def admit(self, connection: socket.socket) -> bool:
        """Count a connection as authenticated, if there is room for one more."""
        with self.lock:
            if (
                connection not in self.clients
                or sum(client.authenticated for client in self.clients.values()) >= CLIENTS
            ):
                return False
            self.clients[connection].authenticated = True
            return True

    def expire(self) -> None:
        with self.lock:
            now = time.monotonic()
            for connection in [connection for connection, client in self.clients.items() if client.deadline < now]:
                self._hang_up(connection)

    def remove(self, connection: socket.socket) -> None:
        with self.lock:
            self.clients.pop(connection, None)

    def _hang_up(self, connection: socket.socket) -> None:
        del self.clients[connection]
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)  # wakes its thread, which closes it


class RateLimit:
    """A token bucket for each key, stored as the time at which it is full again."""

    def __init__(self, burst: int, per_second: float) -> None:
        self.burst, self.interval = burst, 1 / per_second
        self.full_at: dict[str, float] = {}

    def allows(self, key: str, now: float) -> bool:
        return self.full_at.get(key, now) - now <= (self.burst - 1) * self.interval

    def spend(self, key: str, now: float) -> None:
        self.full_at = {other: at for other, at in self.full_at.items() if at > now}
        self.full_at[key] = self.full_at.get(key, now) + self.interval


class Tokens:
    """Has the API server review tokens, and caches the results by the tokens' digests."""

    def __init__(self, review: Callable[[str], tuple[int, bytes]]) -> None:
        self.review = review
        self.allowed: dict[bytes, tuple[float, str]] = {}  # when, and from which address
        self.rejected: dict[bytes, float] = {}
        self.total, self.per_source = RateLimit(*REVIEWS), RateLimit(*REVIEWS_PER_SOURCE)
        self.lock = threading.Lock()

    def judge(self, token: str, source: str) -> int:
        """Return the HTTP status for a client with this token."""
        digest, now = hashlib.sha256(token.encode()).digest(), time.monotonic()
        with self.lock:
            self.allowed = {key: entry for key, entry in self.allowed.items() if now - entry[0] < WITHOUT_API}
            self.rejected = {key: at for key, at in self.rejected.items() if now - at < REJECTED}
            if not token.startswith("Bearer ") or digest in self.rejected:
                return HTTPStatus.UNAUTHORIZED
            known = digest in self.allowed
            if known and now - self.allowed[digest][0] < FRESH:
                return HTTPStatus.OK
            if not known and not self._may_review(source, now):
                return HTTPStatus.TOO_MANY_REQUESTS
        status, body = self.review(token)
        if status not in {HTTPStatus.CREATED, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            return HTTPStatus.OK if known else HTTPStatus.SERVICE_UNAVAILABLE
        if status == HTTPStatus.CREATED:
            status = HTTPStatus.OK if json.loads(body)["status"].get("allowed") else HTTPStatus.FORBIDDEN
        with self.lock:
            self.allowed.pop(digest, None)
            if status == HTTPStatus.OK:
                self.allowed[digest] = now, source
            elif status == HTTPStatus.UNAUTHORIZED:
                self.rejected[digest] = now
        return status

    def _may_review(self, source: str, now: float) -> bool:
        """The total does not apply to a known scraper's address, so a flood from others cannot block its next token."""
        limits = [(self.per_source, source)]
        if all(address != source for _, address in self.allowed.values()):
            limits.append((self.total, ""))
        if not all(limit.allows(key, now) for limit, key in limits):
            return False
        for limit, key in limits:
            limit.spend(key, now)
        return True


class Relay(ThreadingTCPServer):
    """Runs without privileges: systemd hands it a copy of the kubelet's key, and certificates are world-readable."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = PENDING

    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings = settings
        self.certificate = Path(settings["pki"], "kubelet.crt")
        self.key = Path(os.environ.get("CREDENTIALS_DIRECTORY", settings["pki"]), "kubelet.key")
        self.connections = Connections()
        self.tokens = Tokens(lambda token: fetch(settings["api"] + REVIEW, self.trust(), token, ACCESS_REVIEW))
        self.load_certificate()
        super().__init__((settings["address"], settings["port"]), Request)

    def load_certificate(self) -> None:
        self.loaded = self.certificate.read_bytes()
        server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        server.minimum_version = ssl.TLSVersion.TLSv1_2
        client.check_hostname, client.verify_mode = False, ssl.CERT_NONE  # load balancers have no cluster certificate
        for context in (server, client):
            context.load_cert_chain(self.certificate, self.key)
        self.server_tls, self.balancer_tls = server, client

    def service_actions(self) -> None:
        self.connections.expire()
        if self.certificate.read_bytes() != self.loaded:
            try:
                self.load_certificate()
            except ssl.SSLError:
                print("the kubelet's certificate has a new key; exiting so that systemd loads it", flush=True)
                sys.exit(0)

    def process_request(self, request: Any, client_address: Any) -> None:
        self.connections.add(request, client_address[0])
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        self.connections.remove(request)
        super().shutdown_request(request)

    def finish_request(self, request: Any, client_address: Any) -> None:
        # TLS takes over the socket that it wraps, and the original is needed to hang up.
        with (
            suppress(OSError, HTTPException, ValueError),
            request.dup() as plain,
            self.server_tls.wrap_socket(plain, server_side=True) as secure,
        ):
            Request(request, secure, client_address, self)

    def trust(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=f"{self.settings['pki']}/ca.crt")

    def balancer(self, name: str) -> bytes:
        """Return HAProxy's samples, labeled with its host's name. It gets a client certificate, not a token."""
        status, body = fetch(f"{self.settings['balancers'][name]}/metrics", self.balancer_tls)
        label, up = f'balancer="{name}"'.encode(), status == HTTPStatus.OK
        lines = b"".join(line for line in body.splitlines(keepends=True) if up and SAMPLE.match(line))
        named = SAMPLE.sub(lambda match: b"%s{%s} " % (match[1], b",".join(filter(None, (label, match[2])))), lines)
        return b"cpkit_balancer_up{%s} %d\n%s" % (label, up, named)

    def metrics(self, path: str, token: str) -> tuple[int, bytes]:
        name = path.removeprefix("/metrics/")
        if name == "balancers":
            with ThreadPoolExecutor(8) as pool:
                return HTTPStatus.OK, b"".join(pool.map(self.balancer, self.settings["balancers"]))
        if name not in self.settings["sources"]:
            return HTTPStatus.NOT_FOUND, "".join(f"/metrics/{key}\n" for key in self.settings["sources"]).encode()
        return fetch(f"{self.settings['sources'][name]}/metrics", self.trust(), token)


class Head:
    """Reads the request line and the headers, up to LARGEST_HEAD bytes in total."""

    def __init__(self, stream: Any) -> None:
        self.stream, self.close, self.left = stream, stream.close, LARGEST_HEAD

    def readline(self, _size: int = -1) -> bytes:
        line: bytes = self.stream.readline(self.left + 1)
        self.left -= len(line)
        if self.left < 0:
            raise LineTooLong("request")
        return line


class Request(BaseHTTPRequestHandler):
    server: Relay
    disable_nagle_algorithm = True

    def __init__(self, accepted: socket.socket, *arguments: Any) -> None:
        self.accepted = accepted
        super().__init__(*arguments)

    def setup(self) -> None:
        super().setup()
        self.rfile = Head(self.rfile)  # type: ignore[assignment]

    def do_GET(self) -> None:
        relay, token = self.server, self.headers.get("Authorization", "")
        relay.connections.extend(self.accepted)
        status = relay.tokens.judge(token, self.client_address[0])
        if status == HTTPStatus.OK and not relay.connections.admit(self.accepted):
            status = HTTPStatus.SERVICE_UNAVAILABLE
        if status == HTTPStatus.OK:
            status, body = relay.metrics(self.path, token)
        else:
            body = f"{HTTPStatus(status).phrase}\n".encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_words: Any) -> None:
        """Log nothing, so that clients cannot flood the journal."""


if __name__ == "__main__":
    with Relay(json.loads(Path(sys.argv[1]).read_text())) as relay:
        print("relaying metrics on {}:{}".format(*relay.server_address), flush=True)
        relay.serve_forever(poll_interval=TICK)
