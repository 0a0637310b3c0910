"""Probe the API while something changes, and report failed requests."""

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

INTERVAL = 0.25  # seconds between two requests to the endpoint; each on a new connection costs it 2 ms
NODE_INTERVAL = 1.0  # the same for each node
TIMEOUT = 5.0
RETRY_DELAY = 0.05
# Every API server and controller renews its lease there, so a watch that is silent for long is dead.
WATCHED = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases?watch=1"
SILENCE_TIMEOUT = 15.0
LARGEST_PIECE = 1 << 16  # bytes that are held of an answer; a Lease has a hundredth


@dataclass(frozen=True)
class Series:
    """Requests by the second; latencies are in milliseconds, and None where nothing was answered."""

    began: float  # seconds since the epoch
    requests: tuple[int, ...] = ()
    failed: tuple[int, ...] = ()
    away: tuple[int, ...] = ()
    median: tuple[float | None, ...] = ()
    slowest: tuple[float | None, ...] = ()


@dataclass(frozen=True)
class Requests:
    """Requests to /livez, which a server that is shutting down still answers."""

    requests: int = 0
    failed: int = 0
    away: int = 0  # failed as well, but while the node was being restarted on purpose
    longest_gap: float = 0.0  # seconds from the last success before a failure to the first one after it
    reopened: int = 0  # connections that the server had closed while they were idle


@dataclass(frozen=True)
class Followed:
    """A watch of a resource: how often it ended, and for how long there was none."""

    events: int
    cut: int
    failed: int  # attempts that did not bring it back
    longest_gap: float


@dataclass(frozen=True)
class Availability(Requests):
    """What clients saw of a server: with new connections, with one that is kept, and with a watch."""

    reached: bool = True  # a node that never answered may be unreachable from here
    series: Series | None = None
    kept: Requests = field(default_factory=Requests)
    followed: Followed | None = None
    nodes: Mapping[str, "Availability"] = field(default_factory=dict)

    def __str__(self) -> str:
        gap = max(self.longest_gap, self.kept.longest_gap)
        text = (
            f"{self.failed} of {self.requests} requests failed (clients that retry as kubectl does), "
            f"{self.kept.failed} of {self.kept.requests} on a persistent connection, longest gap {gap:.2f} s"
        )
        if self.followed is None:
            return text
        again = f", for {self.followed.longest_gap:.2f} s at most" if self.followed.cut else ""
        return f"{text}; a watch was closed {self.followed.cut} {plural('time', self.followed.cut)}{again}"


class Probe(threading.Thread):
    """Request /livez over and over, on new connections or on one that is kept."""

    def __init__(
        self, server: Endpoint, context: ssl.SSLContext, stopped: threading.Event, interval: float, *, keep: bool
    ) -> None:
        super().__init__(name=f"probe of {server}", daemon=True)
        self._connection = http.client.HTTPSConnection(server.host, server.port, timeout=TIMEOUT, context=context)
        self._stopped, self._interval, self._keep = stopped, interval, keep
        self._began = time.time()
        self._samples: list[tuple[float, float | None, bool]] = []  # when, latency if answered, restarted on purpose
        self._failed = self._reopened = 0
        self._longest_gap = 0.0
        self.restarting = False

    def run(self) -> None:
        first = last_success = time.monotonic()
        failing = False
        while not self._stopped.is_set():
            began, restarting = time.monotonic(), self.restarting
            works = self._request()
            now, restarting = time.monotonic(), restarting or self.restarting
            self._samples.append((now - first, now - began if works else None, restarting))
            self._failed += not works and not restarting
            if failing or not works:
                self._longest_gap = max(self._longest_gap, now - last_success)
            failing = not works
            last_success = now if works else last_success
            self._stopped.wait(max(0.0, self._interval - (now - began)))
        self._connection.close()

    def _request(self) -> bool:
        if not self._keep:
            self._connection.close()
        reused = self._connection.sock is not None
        if self._is_alive():
            return True
        # A server may close an idle connection; like every client, retry on a new one.
        self._reopened += reused
        return reused and self._is_alive()

    def _is_alive(self) -> bool:
        try:
            self._connection.request("GET", "/livez")
            answer = self._connection.getresponse()
            answer.read(LARGEST_PIECE)
        except (OSError, http.client.HTTPException):
            self._connection.close()
            return False
        return answer.status == HTTPStatus.OK

    def result(self) -> Requests:
        away = sum(latency is None and restarting for _, latency, restarting in self._samples)
        return Requests(len(self._samples), self._failed, away, self._longest_gap, self._reopened)

    def series(self) -> Series:
        seconds: list[list[tuple[float | None, bool]]] = []
        for at, latency, restarting in self._samples:
            seconds += [[] for _ in range(int(at) + 1 - len(seconds))]
            seconds[-1].append((latency, restarting))
        answered = [[latency * 1000 for latency, _ in each if latency is not None] for each in seconds]
        return Series(
            round(self._began, 3),
            requests=tuple(len(each) for each in seconds),
            failed=tuple(each.count((None, False)) for each in seconds),
            away=tuple(each.count((None, True)) for each in seconds),
            median=tuple(round(median(each), 1) if each else None for each in answered),
            slowest=tuple(round(max(each), 1) if each else None for each in answered),
        )


class Follower(threading.Thread):
    """Watch a resource, as controllers do, and start again whenever the watch ends."""

    def __init__(self, server: Endpoint, context: ssl.SSLContext, stopped: threading.Event) -> None:
        super().__init__(name=f"watch of {server}", daemon=True)
        self._server, self._context, self._stopped = server, context, stopped
        self._lost: float | None = None  # when the last watch ended, until there is another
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
                answer = connection.getresponse()
                if answer.status == HTTPStatus.TOO_MANY_REQUESTS:  # the server is shutting down, and says so
                    self._stopped.wait(1.0)
                    continue
                following = answer.status == HTTPStatus.OK
                if following:
                    self._longest_gap, self._lost = self._gap(), None
                while following and answer.readline(LARGEST_PIECE):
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
    """Everything that probes one server."""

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
    """Probe the endpoint and API servers until `stop`; with an administrator's credentials, follow a watch, too."""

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
            name: _Server(each, context, administrator, self._stopped, NODE_INTERVAL)
            for name, each in (nodes or {}).items()
        }

    def start(self) -> "Monitor":
        for server in (self._endpoint, *self._nodes.values()):
            for thread in (server.new, server.kept, server.follower):
                if thread:
                    thread.start()
        return self

    def restarting(self, node: str) -> None:
        """Note that this node, and no other, is being restarted on purpose; "" for none."""
        for name, server in self._nodes.items():
            server.new.restarting = server.kept.restarting = name == node

    def stop(self) -> Availability:
        self._stopped.set()
        for server in (self._endpoint, *self._nodes.values()):
            server.new.join(2 * TIMEOUT)
            server.kept.join(2 * TIMEOUT)
        return self._endpoint.result({name: server.result({}) for name, server in self._nodes.items()})
