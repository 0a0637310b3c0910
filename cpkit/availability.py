"""Probe the Kubernetes API during a change, and report failed requests."""

import http.client
import ssl
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from statistics import median

from cpkit.inventory.cluster import Endpoint
from cpkit.text import plural

INTERVAL = 0.25  # seconds between requests to the endpoint; a new connection costs the API server 2 ms
NODE_INTERVAL = 1.0  # seconds between requests to each node
TIMEOUT = 5.0
RETRY_DELAY = 0.05
# Every API server and controller renews a Lease in this namespace, so a watch that stays silent is dead.
WATCHED = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases?watch=1"
SILENCE_TIMEOUT = 15.0
LARGEST_PIECE = 1 << 16  # bytes of a response held at a time; about 100 times the size of a Lease


@dataclass(frozen=True)
class Series:
    """Per-second request statistics. Latencies are in milliseconds, and None for seconds without a response."""

    began: float  # seconds since the epoch
    requests: tuple[int, ...] = ()
    failed: tuple[int, ...] = ()
    away: tuple[int, ...] = ()
    median: tuple[float | None, ...] = ()
    slowest: tuple[float | None, ...] = ()


@dataclass(frozen=True)
class Requests:
    """Results of requests to /livez, which an API server still serves while it shuts down."""

    requests: int = 0
    failed: int = 0
    away: int = 0  # failures during a planned restart of the node, which `failed` excludes
    longest_gap: float = 0.0  # seconds from the last success before a failure to the first one after it
    reopened: int = 0  # connections that the server had closed while they were idle


@dataclass(frozen=True)
class Followed:
    """Results of a watch: how often it was closed, and the longest time without one."""

    events: int
    cut: int
    failed: int  # failed attempts to reestablish it
    longest_gap: float


@dataclass(frozen=True)
class Availability(Requests):
    """A server's availability to clients that use new connections, a persistent connection, and a watch."""

    reached: bool = True  # False if it never responded, in which case it may just be unreachable from here
    series: Series | None = None
    kept: Requests = field(default_factory=Requests)
    followed: Followed | None = None
    nodes: Mapping[str, "Availability"] = field(default_factory=dict)

    def __str__(self) -> str:
        gap = max(self.longest_gap, self.kept.longest_gap)
        text = (
            f"{self.failed} of {self.requests} requests failed (with kubectl-style retries), "
            f"{self.kept.failed} of {self.kept.requests} on a persistent connection, longest gap {gap:.2f} s"
        )
        if self.followed is None:
            return text
        watch_gap = f", for at most {self.followed.longest_gap:.2f} s" if self.followed.cut else ""
        return f"{text}; a watch was closed {self.followed.cut} {plural('time', self.followed.cut)}{watch_gap}"


class Probe(threading.Thread):
    """Requests /livez in a loop, on new connections or on a persistent one."""

    def __init__(
        self, server: Endpoint, context: ssl.SSLContext, stopped: threading.Event, interval: float, *, keep: bool
    ) -> None:
        super().__init__(name=f"probe of {server}", daemon=True)
        self._connection = http.client.HTTPSConnection(server.host, server.port, timeout=TIMEOUT, context=context)
        self._stopped, self._interval, self._keep = stopped, interval, keep
        self._began = time.time()
        self._samples: list[tuple[float, float | None, bool]] = []  # time, latency or None, during a planned restart
        self._failed = self._reopened = 0
        self._longest_gap = 0.0
        self.restarting = False

    def run(self) -> None:
        first = last_success = time.monotonic()
        failing = False
        while not self._stopped.is_set():
            began, restarting = time.monotonic(), self.restarting
            succeeded = self._request()
            now, restarting = time.monotonic(), restarting or self.restarting
            self._samples.append((now - first, now - began if succeeded else None, restarting))
            self._failed += not succeeded and not restarting
            if failing or not succeeded:
                self._longest_gap = max(self._longest_gap, now - last_success)
            failing = not succeeded
            last_success = now if succeeded else last_success
            self._stopped.wait(max(0.0, self._interval - (now - began)))
        self._connection.close()

    def _request(self) -> bool:
        if not self._keep:
            self._connection.close()
        reused = self._connection.sock is not None
        if self._is_alive():
            return True
        # A server may close an idle connection. Retry on a new one, as real clients do.
        self._reopened += reused
        return reused and self._is_alive()

    def _is_alive(self) -> bool:
        try:
            self._connection.request("GET", "/livez")
            response = self._connection.getresponse()
            response.read(LARGEST_PIECE)
        except (OSError, http.client.HTTPException):
            self._connection.close()
            return False
        return response.status == HTTPStatus.OK

    def result(self) -> Requests:
        away = sum(latency is None and restarting for _, latency, restarting in self._samples)
        return Requests(len(self._samples), self._failed, away, self._longest_gap, self._reopened)

    def series(self) -> Series:
        seconds: list[list[tuple[float | None, bool]]] = []
        for at, latency, restarting in self._samples:
            seconds += [[] for _ in range(int(at) + 1 - len(seconds))]
            seconds[-1].append((latency, restarting))
        answered = [[latency * 1000 for latency, _ in second if latency is not None] for second in seconds]
        return Series(
            round(self._began, 3),
            requests=tuple(len(second) for second in seconds),
            failed=tuple(second.count((None, False)) for second in seconds),
            away=tuple(second.count((None, True)) for second in seconds),
            median=tuple(round(median(latencies), 1) if latencies else None for latencies in answered),
            slowest=tuple(round(max(latencies), 1) if latencies else None for latencies in answered),
        )


class Follower(threading.Thread):
    """Watches a resource as controllers do, and reconnects whenever the watch ends."""

    def __init__(self, server: Endpoint, context: ssl.SSLContext, stopped: threading.Event) -> None:
        super().__init__(name=f"watch of {server}", daemon=True)
        self._server, self._context, self._stopped = server, context, stopped
        self._lost: float | None = None  # when the last watch ended; None while a watch is open
        self._events = self._cut = self._failed = 0
        self._longest_gap = 0.0

    def run(self) -> None:
        while not self._stopped.is_set():
            connection = http.client.HTTPSConnection(
                self._server.host, self._server.port, timeout=SILENCE_TIMEOUT, context=self._context
            )
            following = False
            try:
                connection.request("GET", WATCHED)
                response = connection.getresponse()
                if response.status == HTTPStatus.TOO_MANY_REQUESTS:  # the server is shutting down
                    self._stopped.wait(1.0)
                    continue
                following = response.status == HTTPStatus.OK
                if following:
                    self._longest_gap, self._lost = self._gap(), None
                while following and response.readline(LARGEST_PIECE):
                    self._events += 1
            except (OSError, http.client.HTTPException):
                pass
            finally:
                connection.close()
            if self._stopped.is_set():
                return
            if following:
                self._cut, self._lost = self._cut + 1, time.monotonic()
            else:
                self._failed += 1
            self._stopped.wait(RETRY_DELAY)

    def _gap(self) -> float:
        return max(self._longest_gap, time.monotonic() - self._lost if self._lost else 0.0)

    def result(self) -> Followed:
        return Followed(self._events, self._cut, self._failed, self._gap())


class _Server:
    """The probes and the watch for one server."""

    def __init__(
        self,
        server: Endpoint,
        context: ssl.SSLContext,
        administrator: ssl.SSLContext | None,
        stopped: threading.Event,
        interval: float,
    ) -> None:
        self.new = Probe(server, context, stopped, interval, keep=False)
        self.kept = Probe(server, context, stopped, interval, keep=True)
        self.follower = Follower(server, administrator, stopped) if administrator else None

    def result(self, nodes: Mapping[str, Availability]) -> Availability:
        new = self.new.result()
        return Availability(
            **vars(new),
            reached=new.requests > new.failed + new.away,
            series=self.new.series(),
            kept=self.kept.result(),
            followed=self.follower.result() if self.follower else None,
            nodes=nodes,
        )


class Monitor:
    """Probes the endpoint and the API servers until `stop`. With admin credentials, it also keeps a watch open."""

    def __init__(
        self,
        endpoint: Endpoint,
        authority: str,
        nodes: Mapping[str, Endpoint] | None = None,
        administrator: ssl.SSLContext | None = None,
    ) -> None:
        context = ssl.create_default_context(cadata=authority)
        self._stopped = threading.Event()
        self._endpoint = _Server(endpoint, context, administrator, self._stopped, INTERVAL)
        self._nodes = {
            name: _Server(server, context, administrator, self._stopped, NODE_INTERVAL)
            for name, server in (nodes or {}).items()
        }

    def start(self) -> "Monitor":
        for server in (self._endpoint, *self._nodes.values()):
            for thread in (server.new, server.kept, server.follower):
                if thread:
                    thread.start()
        return self

    def restarting(self, node: str) -> None:
        """Mark the one node that is undergoing a planned restart, or "" for none."""
        for name, server in self._nodes.items():
            server.new.restarting = server.kept.restarting = name == node

    def stop(self) -> Availability:
        self._stopped.set()
        for server in (self._endpoint, *self._nodes.values()):
            server.new.join(2 * TIMEOUT)
            server.kept.join(2 * TIMEOUT)
        return self._endpoint.result({name: server.result({}) for name, server in self._nodes.items()})
