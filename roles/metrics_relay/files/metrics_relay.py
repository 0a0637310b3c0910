"""Serve /metrics/NAME of services that listen on the loopback, by TLS: metrics_relay.py SETTINGS.

Who may ask is for the API to say: the bearer of a token that may get /metrics there. etcd's metrics are needed most
when the API does not answer, so then those are served whom it has allowed within the last hour.
"""

from __future__ import annotations

import hashlib
import json
import re
import socket
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

REVIEW = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
QUESTION = json.dumps({"spec": {"nonResourceAttributes": {"path": "/metrics", "verb": "get"}}})
FRESH, WITHOUT_API = 60.0, 3600.0  # seconds for which the API's consent counts
TIMEOUT = 3.0  # seconds; Prometheus waits for 10
CLIENTS, CLIENT_TIME = 32, 20.0  # at once, and the seconds that each of them gets
LARGEST = 16 << 20  # bytes of a service's metrics; etcd has 0.2 MiB
SAMPLE = re.compile(rb"^(haproxy_\w+)(?:\{(.*)\})? ", re.MULTILINE)


def ask(url: str, context: ssl.SSLContext, token: str = "", body: str | None = None) -> tuple[int, bytes]:
    """The status and the body of an answer; 502 with the reason if there is none."""
    parts, headers = urlsplit(url), {"Content-Type": "application/json"}
    connection = HTTPConnection(parts.netloc, timeout=TIMEOUT)
    if parts.scheme == "https":  # no token goes where anybody might listen
        connection = HTTPSConnection(parts.netloc, timeout=TIMEOUT, context=context)
        headers.update({"Authorization": token} if token else {})
    try:
        with closing(connection):
            connection.request("POST" if body else "GET", parts.path, body, headers)
            answer = connection.getresponse()
            text = answer.read(LARGEST + 1)
    except (OSError, HTTPException, ValueError) as error:
        return HTTPStatus.BAD_GATEWAY, f"{parts.netloc}: {type(error).__name__}\n".encode()
    return (answer.status, text) if len(text) <= LARGEST else (HTTPStatus.BAD_GATEWAY, b"too many metrics\n")


class Relay(ThreadingTCPServer):
    """Reads certificates for each connection, as they are renewed while it runs."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = CLIENTS

    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__((settings["address"], settings["port"]), Request)
        self.settings = settings
        self.certificate = f"{settings['pki']}/kubelet.crt", f"{settings['pki']}/kubelet.key"
        self.allowed: dict[bytes, float] = {}  # the digests of tokens, and when the API has allowed them
        self.room = threading.Semaphore(CLIENTS)

    def verify_request(self, _request: Any, _address: Any) -> bool:
        return self.room.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with suppress(OSError), request.dup() as plain:
                limit = threading.Timer(CLIENT_TIME, self.hang_up, [request])
                limit.start()
                try:
                    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                    context.minimum_version = ssl.TLSVersion.TLSv1_2
                    context.load_cert_chain(*self.certificate)
                    with context.wrap_socket(plain, server_side=True) as secure:
                        super().finish_request(secure, client_address)
                finally:
                    limit.cancel()
        finally:
            self.room.release()

    @staticmethod
    def hang_up(request: socket.socket) -> None:
        with suppress(OSError):
            request.shutdown(socket.SHUT_RDWR)

    def trust(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=f"{self.settings['pki']}/ca.crt")

    def judge(self, token: str) -> int:
        """Whether the bearer of a token may read metrics, as a status."""
        if not token.startswith("Bearer "):
            return HTTPStatus.UNAUTHORIZED
        digest, now = hashlib.sha256(token.encode()).digest(), time.monotonic()
        age = now - self.allowed.get(digest, float("-inf"))
        if age < FRESH:
            return HTTPStatus.OK
        status, body = ask(self.settings["api"] + REVIEW, self.trust(), token, QUESTION)
        if status not in {HTTPStatus.CREATED, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            return HTTPStatus.OK if age < WITHOUT_API else HTTPStatus.SERVICE_UNAVAILABLE
        self.allowed = {key: at for key, at in dict(self.allowed).items() if key != digest and now - at < WITHOUT_API}
        if status != HTTPStatus.CREATED:
            return status
        if not json.loads(body)["status"].get("allowed"):
            return HTTPStatus.FORBIDDEN
        self.allowed[digest] = now
        return HTTPStatus.OK

    def balancer(self, name: str) -> bytes:
        """HAProxy's samples, each with the balancer's name. It verifies this node, and is shown no token."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # it has no certificate of the cluster
        context.load_cert_chain(*self.certificate)
        status, body = ask(f"{self.settings['balancers'][name]}/metrics", context)
        label, up = f'balancer="{name}"'.encode(), status == HTTPStatus.OK
        lines = b"".join(line for line in body.splitlines(keepends=True) if up and SAMPLE.match(line))
        named = SAMPLE.sub(lambda found: b"%s{%s} " % (found[1], b",".join(filter(None, (label, found[2])))), lines)
        return b"cpkit_balancer_up{%s} %d\n%s" % (label, up, named)

    def answer(self, path: str, token: str) -> tuple[int, bytes]:
        if (status := self.judge(token)) != HTTPStatus.OK:
            return status, f"{HTTPStatus(status).phrase}\n".encode()
        name = path.removeprefix("/metrics/")
        if name == "balancers":
            with ThreadPoolExecutor(8) as pool:
                return HTTPStatus.OK, b"".join(pool.map(self.balancer, self.settings["balancers"]))
        if name not in self.settings["sources"]:
            return HTTPStatus.NOT_FOUND, "".join(f"/metrics/{each}\n" for each in self.settings["sources"]).encode()
        return ask(f"{self.settings['sources'][name]}/metrics", self.trust(), token)


class Request(BaseHTTPRequestHandler):
    server: Relay

    def do_GET(self) -> None:
        status, body = self.server.answer(self.path, self.headers.get("Authorization", ""))
        self.send_response_only(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_words: Any) -> None:
        """Nobody fills the journal from outside."""


if __name__ == "__main__":
    with Relay(json.loads(Path(sys.argv[1]).read_text())) as relay:
        print("relaying metrics on {}:{}".format(*relay.server_address), flush=True)
        relay.serve_forever(poll_interval=3600)
