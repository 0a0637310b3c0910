"""The NetworkPolicy controller as a process in private namespaces, with a scripted API server."""

import json
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from cpkit.paths import ansible_root
from cpkit.pki.certificates import Profile, certificate_to_pem, issue, key_to_pem, new_authority, new_key
from tests.contract.namespaces import Namespace

CONTROLLER = ansible_root() / "roles/network_policy/files/network_policy.py"
Object = dict[str, Any]


@dataclass(frozen=True)
class Request:
    kind: str
    position: str  # the continue token of a list, or "watch"
    time: float


class Api(ThreadingHTTPServer):
    """Serves lists and watches. `failures` has the status and Retry-After of the next requests for a position."""

    def __init__(self, listener: socket.socket, context: ssl.SSLContext) -> None:
        super().__init__(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = context.wrap_socket(listener, server_side=True)
        self.objects: dict[str, list[Object]] = defaultdict(list)
        self.events: list[tuple[str, Object]] = []
        self.failures: dict[tuple[str, str], list[tuple[int, int]]] = defaultdict(list)
        self.requests: list[Request] = []
        self.page_size = 500
        self.down = False

    def add(self, kind: str, item: Object) -> None:
        item["metadata"]["resourceVersion"] = str(len(self.events) + 1)
        self.objects[kind].append(item)
        self.events.append((kind, {"type": "ADDED", "object": item}))

    def positions(self, kind: str) -> list[str]:
        return [request.position for request in self.requests if request.kind == kind]


class Handler(BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        url, api = urlsplit(self.path), self.server
        kind, query = url.path.rpartition("/")[2], dict(parse_qsl(url.query))
        position = "watch" if "watch" in query else query.get("continue", "0")
        api.requests.append(Request(kind, position, time.monotonic()))
        failures = [(503, 0)] if api.down else api.failures[kind, position]
        status, retry_after = failures.pop(0) if failures else (200, 0)
        with suppress(OSError):  # the controller disconnected
            self.send_response(status)
            if retry_after:
                self.send_header("Retry-After", str(retry_after))
            self.end_headers()
            if status == 200 and position == "watch":
                self.stream(kind, int(query["resourceVersion"]))
            elif status == 200:
                end, version = int(position) + min(api.page_size, int(query["limit"])), str(len(api.events))
                metadata = {"resourceVersion": version, "continue": str(end) if end < len(api.objects[kind]) else ""}
                page = {"metadata": metadata, "items": api.objects[kind][int(position) : end]}
                self.wfile.write(json.dumps(page).encode())

    def stream(self, kind: str, sent: int) -> None:
        while not self.server.down:
            for event_kind, event in self.server.events[sent:]:
                sent += 1
                if event_kind == kind:
                    self.wfile.write(json.dumps(event).encode() + b"\n")
            time.sleep(0.05)

    def log_message(self, *_: object) -> None:
        pass


class PolicyNode:
    """A node named `here`, whose /etc, /run and /var/lib are directories under `root`."""

    def __init__(self, stack: ExitStack, root: Path, network: Namespace) -> None:
        self.root, self.network = root, network
        pki = root / "etc/kubernetes/pki"
        for directory in (
            pki,
            root / "run/cpkit-policy",
            root / "lib/cpkit-policy",
            root / "lib/cni/results",
            root / "bin",
        ):
            directory.mkdir(parents=True)
        for name in ("protocols", "ld.so.cache"):
            with suppress(FileNotFoundError):
                shutil.copy(f"/etc/{name}", root / "etc")
        authority, key = new_authority("test", key_type="ecdsa-p256", days=2), new_key("ecdsa-p256")
        certificate = issue(authority, Profile("here", sans=("127.0.0.1",), server=True), key=key, days=1)
        (pki / "ca.crt").write_text(authority.certificate_pem)
        (pki / "kubelet.crt").write_text(certificate_to_pem(certificate))
        (pki / "kubelet.key").write_text(key_to_pem(key))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pki / "kubelet.crt", pki / "kubelet.key")
        self.api = stack.enter_context(Api(network.open(lambda: socket.create_server(("127.0.0.1", 0))), context))
        threading.Thread(target=self.api.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(self.api.shutdown)
        stack.callback(setattr, self.api, "down", True)

    @contextmanager
    def controller(self) -> Iterator["subprocess.Popen[bytes]"]:
        mounts = 'cd "$0"; mount --bind etc /etc; mount --bind run /run; mount --bind lib /var/lib'
        private = ["unshare", "--mount", "sh", "-ec", f'{mounts}; PATH="$0/bin:$PATH" exec "$@"', str(self.root)]
        server = f"127.0.0.1:{self.api.socket.getsockname()[1]}"
        with subprocess.Popen([*self.network.enter, *private, sys.executable, CONTROLLER, server, "here"]) as process:
            try:
                yield process
            finally:
                process.kill()

    def rules(self) -> str:
        return self.network.rules("cpkit-policy")

    def trouble(self) -> str:
        paths = (self.root / "run/cpkit-policy").iterdir()
        return "".join(path.read_text() for path in paths if path.suffix != ".new" and path.is_file())
