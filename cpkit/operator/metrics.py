"""What Prometheus and kubelets ask a replica."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import product
from socket import SHUT_RDWR
from threading import Thread
from typing import Any, Literal, get_args

from cpkit.health.checks import Finding
from cpkit.output.metrics import Sample, format_metrics, health_metrics
from cpkit.snapshot.model import Snapshot

SILENT_SECONDS = 30.0  # without an answer of the API, after which a replica is not ready
CLIENT_SECONDS, MOST_CLIENTS = 10.0, 32  # that a client may be silent, and how many there may be
HELP = {
    "cpkit_operator_leader": "1 for the replica that acts.",
    "cpkit_operator_reconciles_total": "Reconciliations of a controller, by how they ended.",
    "cpkit_backup_timestamp_seconds": "When the newest backup in the store was taken.",
    "cpkit_backup_drill_timestamp_seconds": "When a backup in the store was last restored by a drill.",
    "cpkit_backups": "Backups in the store.",
}
Controller = Literal["health", "changes", "backups", "stores"]


def no_reconciles() -> Counter[tuple[str, str]]:
    """Every count begins at 0: Prometheus sees no increase in one that appears with its first failure."""
    return Counter(dict.fromkeys(product(get_args(Controller), ("done", "failed")), 0))


@dataclass
class Metrics:
    """Numbers of this replica, and the health that it has read."""

    cluster: str = ""
    leads: bool = False
    answered: float = field(default_factory=time.monotonic)  # when the API last answered
    health: str = ""
    reconciles: Counter[tuple[str, str]] = field(default_factory=no_reconciles)
    stores: dict[str, tuple[Sample, ...]] = field(default_factory=dict)

    def api_answered(self) -> None:
        self.answered = time.monotonic()

    @property
    def ready(self) -> bool:
        return time.monotonic() - self.answered < SILENT_SECONDS

    def publish_health(self, snapshot: Snapshot, findings: Sequence[Finding]) -> None:
        self.cluster, self.health = snapshot.plan.cluster, health_metrics(snapshot, findings)

    def publish_backups(self, store: str, manifests: Sequence[Mapping[str, Any]]) -> None:
        label = {"store": store.partition("?")[0]}
        drills = [each["proven"]["at"] for each in manifests if each["proven"]]
        samples: list[Sample] = [("cpkit_backups", label, len(manifests))]
        for name, times in (
            ("cpkit_backup_timestamp_seconds", [each["created"] for each in manifests]),
            ("cpkit_backup_drill_timestamp_seconds", drills),
        ):
            samples += [(name, label, max(datetime.fromisoformat(each).timestamp() for each in times))] if times else []
        self.stores[store] = tuple(samples)

    @contextmanager
    def reconcile(self, controller: Controller) -> Iterator[None]:
        """Count how a reconciliation ends."""
        outcome = "failed"
        try:
            yield
            outcome = "done"
        finally:
            self.reconciles[controller, outcome] += 1

    def __str__(self) -> str:
        samples: list[Sample] = [("cpkit_operator_leader", {}, self.leads)]
        samples += [each for store in self.stores.values() for each in store]
        samples += [
            ("cpkit_operator_reconciles_total", {"controller": controller, "outcome": outcome}, count)
            for (controller, outcome), count in sorted(self.reconciles.items())
        ]
        return self.health + format_metrics(self.cluster, samples, HELP)


class Server(ThreadingHTTPServer):
    """Serves a few clients at a time: a new one takes the place of the one that has been there for longest."""

    request_queue_size = 128  # with Python's own 5, many that come at once keep a kubelet's probe out for seconds

    def __init__(self, port: int, handler: type[BaseHTTPRequestHandler]) -> None:
        super().__init__(("", port), handler)
        self._clients: dict[Any, None] = {}  # their sockets, in the order in which they came

    def process_request(self, request: Any, client_address: Any) -> None:
        """Begin to serve a client."""
        for oldest in [*self._clients][: 1 - MOST_CLIENTS]:
            with suppress(OSError):  # it has just gone
                oldest.shutdown(SHUT_RDWR)
        self._clients[request] = None
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        """Part from a client."""
        self._clients.pop(request, None)
        super().shutdown_request(request)


def serve(metrics: Metrics, port: int) -> None:
    """Answer /healthz, /readyz and /metrics until the process ends."""
    pages: Mapping[str, Callable[[], tuple[HTTPStatus, str]]] = {
        "/healthz": lambda: (HTTPStatus.OK, "ok\n"),
        "/readyz": lambda: (
            (HTTPStatus.OK, "ok\n")
            if metrics.ready
            else (HTTPStatus.SERVICE_UNAVAILABLE, "the Kubernetes API does not answer\n")
        ),
        "/metrics": lambda: (HTTPStatus.OK, str(metrics)),
    }

    class Handler(BaseHTTPRequestHandler):
        timeout = CLIENT_SECONDS

        def do_GET(self) -> None:
            status, text = pages.get(self.path, lambda: (HTTPStatus.NOT_FOUND, "not found\n"))()
            self.send_response(status)
            self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_: object) -> None:
            """Probes are no news."""

    Thread(target=Server(port, Handler).serve_forever, daemon=True).start()
