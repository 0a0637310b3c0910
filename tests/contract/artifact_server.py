"""A release site on loopback that can fail the way real ones do."""

import hashlib
import re
import socket
import ssl
import struct
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cpkit.binaries.cache import Target

RESET, HANG = "reset", "hang"


@dataclass
class Site:
    """The files that are served, the downloads to cut short, and the requests so far."""

    files: dict[str, bytes] = field(default_factory=dict)
    cut_after: dict[str, list[int]] = field(default_factory=dict)  # bytes at which to cut the next downloads
    faults: dict[str, list[int | str]] = field(default_factory=dict)  # a status, RESET or HANG for the next requests
    fault_headers: dict[str, str] = field(default_factory=dict)
    token: str = ""  # required for everything but /token, as in a registry
    requests: Counter[str] = field(default_factory=Counter)
    ranges: list[str] = field(default_factory=list)
    url: str = ""

    def publish(self, target: Target, content: dict[str, bytes]) -> None:
        for name, body in content.items():
            self.files[self.path(target, name)] = body
            self.files[self.path(target, f"{name}.sha256")] = hashlib.sha256(body).hexdigest().encode()

    def path(self, target: Target, name: str) -> str:
        return f"/{target.release_dir}/{name}"


class Handler(BaseHTTPRequestHandler):
    site: Site

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        pass

    def reply_empty(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": "0", **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def refused(self, request: str) -> bool:
        """Count a request, and fail it if a fault is due or the token is missing."""
        self.site.requests[request] += 1
        fault = self.site.faults[request].pop(0) if self.site.faults.get(request) else None
        if fault == RESET:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
        elif fault == HANG:
            self.rfile.read()  # until the client gives up
        elif fault:
            self.reply_empty(int(fault), self.site.fault_headers)
        elif self.site.token and request != "/token" and self.headers["Authorization"] != f"Bearer {self.site.token}":
            self.reply_empty(401, {"WWW-Authenticate": f'Bearer realm="{self.site.url}/token"'})
        else:
            return False
        return True

    def do_HEAD(self) -> None:
        if not self.refused(f"HEAD {self.path}"):
            self.reply_empty(200 if self.path in self.site.files else 404, {})

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if self.refused(path):
            return
        body = self.site.files.get(path)
        if body is None:
            self.send_error(404)
            return
        partial = re.fullmatch(r"bytes=(\d+)-", self.headers.get("Range", ""))
        if partial:
            self.site.ranges.append(partial[1])
            body = body[int(partial[1]) :]
        self.send_response(206 if partial else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        cuts = self.site.cut_after.get(self.path)
        self.wfile.write(body[: cuts.pop(0)] if cuts else body)


@contextmanager
def serve(site: Site, tls: ssl.SSLContext | None = None) -> Iterator[Site]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("SiteHandler", (Handler,), {"site": site}))
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    site.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_address[1]}"
    try:
        yield site
    finally:
        server.shutdown()
        server.server_close()
