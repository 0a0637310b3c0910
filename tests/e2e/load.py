"""Clients of the API during a disruption: reads on new and on persistent connections, writes, and a watch."""

import base64
import itertools
import json
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

PATH = "/api/v1/namespaces/kube-system"
CONFIGMAPS = f"{PATH}/configmaps"
WATCH = "/api/v1/configmaps?watch=1&timeoutSeconds=3600"
PACE = 0.05  # seconds between two requests of one client
TIMEOUT = 20.0  # etcd gives up a dropped proposal after 7 s, and the API server may try twice
DROPPED = ("etcdserver: ", "raft proposal dropped", "HTTP 504")
# A Pod that serves a webhook or an aggregated API may be killed while it handles a request.
POD_KILLED = re.compile("(failed calling webhook|error trying to reach service).*(EOF|connection reset)")
CLIENT_NUMBERS = itertools.count()
CLIENTS = 2  # of each kind: 120 requests a second, if the machine is fast enough


@dataclass
class Load:
    """The requests of several clients, with their errors and delays."""

    connect: Callable[[], HTTPSConnection]
    pace: float = PACE
    requests: int = 0
    written: dict[str, int] = field(default_factory=dict)  # ConfigMap -> last acknowledged number
    errors: list[str] = field(default_factory=list)
    retried: int = 0  # retries that any client makes: see retry_delay
    longest_gap: float = 0.0  # seconds in which no client got a response
    longest_wait: float = 0.0  # seconds between two responses to one client, without such delays
    watches_closed: int = 0
    seconds: float = 0.0
    _answered: float = 0.0  # when any client got the last response
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _stopped: threading.Event = field(default_factory=threading.Event)

    @property
    def rate(self) -> float:
        return self.requests / self.seconds

    def __str__(self) -> str:
        return (
            f"{self.requests} requests, {self.rate:.0f}/s, {len(self.errors)} failed, {self.retried} retried, "
            f"longest gap {self.longest_gap:.2f} s, longest wait {self.longest_wait:.2f} s, "
            f"{self.watches_closed} watches closed, "
            f"{sum(self.written.values())} writes acknowledged"
        )

    @property
    def failures(self) -> list[str]:
        """The errors, except those that are unavoidable in any cluster."""
        return [
            error
            for error in self.errors
            if not any(words in error for words in DROPPED) and not POD_KILLED.search(error)
        ]

    def client(self, kind: str) -> None:
        """Send requests at a steady pace until stopped; a writer increments a number in its own ConfigMap.

        If `kind` is a path, the client reads it on a reused connection.
        """
        connection, last = self.connect(), time.monotonic()
        name = f"load-{next(CLIENT_NUMBERS)}"
        if kind == "write":
            created = send_request(connection, "POST", CONFIGMAPS, {"metadata": {"name": name}})
            self.written[name], self.errors = 0, self.errors + ([f"create: {created}"] if created else [])
        while not self._stopped.is_set():
            began = time.monotonic()
            error = self._send(connection, kind, name)
            if wait := retry_delay(error, reused=kind != "new"):
                self.retried += 1
                connection.close()
                self._stopped.wait(wait)
                connection, last = self.connect(), last + wait
                error = self._send(connection, kind, name)
            now = time.monotonic()
            with self._lock:
                self.requests += 1
                self.longest_gap = max(self.longest_gap, now - self._answered)
                self.longest_wait = max(self.longest_wait, now - last)
                self._answered = self._answered if error else now
                self.errors += [f"{kind}: {error}"] if error else []
            last = last if error else now
            if error or kind == "new":
                connection.close()
                connection = self.connect()
            self._stopped.wait(max(0.0, self.pace - (time.monotonic() - began)))
        connection.close()

    def _send(self, connection: HTTPSConnection, kind: str, name: str) -> str:
        if kind != "write":
            return send_request(connection, path=kind if kind.startswith("/") else PATH)
        number = self.written[name] + 1
        error = send_request(connection, "PATCH", f"{CONFIGMAPS}/{name}", {"data": {"number": str(number)}})
        if not error:
            self.written[name] = number
        return error

    def lost_writes(self) -> dict[str, str]:
        """Return the ConfigMaps with a lower number than was acknowledged; call it after the load has ended."""
        connection, lost = self.connect(), {}
        for name, number in self.written.items():
            connection.request("GET", f"{CONFIGMAPS}/{name}")
            number_now = json.loads(connection.getresponse().read()).get("data", {}).get("number", "0")
            if int(number_now) < number:
                lost[name] = f"{number_now} of {number}"
        connection.close()
        return lost

    def watch(self, stream: Any) -> None:
        """Read events until stopped, or until the server closes the watch."""
        try:
            while stream.readline():
                pass
        except (OSError, ValueError, HTTPException):
            pass  # the watch has ended
        if not self._stopped.is_set():
            self.watches_closed += 1

    def run(self, connection: HTTPSConnection, per_kind: int, paths: Sequence[str]) -> "Iterator[Load]":
        connection.request("GET", WATCH)
        answer, stream = connection.getresponse(), connection.sock
        stream.settimeout(None)
        kinds = [*["new", "reused", "write"] * per_kind, *paths]
        work = [*((self.client, kind) for kind in kinds), (self.watch, answer)]
        threads = [threading.Thread(target=target, args=(argument,), daemon=True) for target, argument in work]
        began = self._answered = time.monotonic()
        for thread in threads:
            thread.start()
        try:
            yield self
        finally:
            self._stopped.set()
            with suppress(OSError):  # it may already be closed
                stream.shutdown(socket.SHUT_RDWR)
            for thread in threads:
                thread.join(TIMEOUT)
            self.seconds = time.monotonic() - began


def connector(kubeconfig: Path) -> Callable[[], HTTPSConnection]:
    """Return a function that opens a connection to the endpoint as an administrator."""
    body = YAML(typ="safe").load(kubeconfig)
    cluster, user = body["clusters"][0]["cluster"], body["users"][0]["user"]
    host, _, port = cluster["server"].removeprefix("https://").partition(":")
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    pair = kubeconfig.with_suffix(".pem")
    pair.touch(mode=0o600)
    pair.write_bytes(b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
    context.load_cert_chain(pair)
    return lambda: HTTPSConnection(host, int(port or 443), timeout=TIMEOUT, context=context)


@contextmanager
def load(kubeconfig: Path, per_kind: int = CLIENTS, pace: float = PACE, paths: Sequence[str] = ()) -> Iterator[Load]:
    """Send requests as an administrator while the body runs: `per_kind` clients of every kind, and one per path."""
    clients = Load(connector(kubeconfig), pace)
    yield from clients.run(clients.connect(), per_kind, paths)


@contextmanager
def no_failed_requests(kubeconfig: Path, per_kind: int = CLIENTS, pace: float = PACE) -> Iterator[Load]:
    """Send requests while the body runs, and check that none failed and no acknowledged write was lost."""
    with load(kubeconfig, per_kind, pace) as clients:
        yield clients
    assert sum(clients.written.values()), clients
    assert not clients.failures, (str(clients), clients.failures[:5])
    assert not (lost := clients.lost_writes()), lost


def retry_delay(error: str, *, reused: bool) -> float:
    """Return the seconds after which any Kubernetes client retries after this error, or 0 if it does not.

    A server that is shutting down responds with 429 and Retry-After. It may also close an idle connection, so that the
    next request on it gets no response.
    """
    if error.startswith("HTTP 429"):
        return 1.0
    return 0.01 if reused and error.startswith("RemoteDisconnected") else 0.0


def send_request(
    connection: HTTPSConnection, method: str = "GET", path: str = PATH, body: dict[str, Any] | None = None
) -> str:
    """Send a request, and return its error or an empty string."""
    kind = "merge-patch+json" if method == "PATCH" else "json"
    try:
        connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": f"application/{kind}"})
        answer = connection.getresponse()
        content = answer.read()
    except (OSError, HTTPException) as error:
        return f"{type(error).__name__}: {error}"
    return "" if answer.status < 300 else f"HTTP {answer.status}: {content[:500].decode(errors='replace')}"
