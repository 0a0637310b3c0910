"""A replica's HTTP endpoints: Prometheus metrics, and liveness and readiness probes."""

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

SILENT_SECONDS = 30.0  # a replica is not ready after this long without a response from the API
CLIENT_SECONDS, MOST_CLIENTS = 10.0, 32  # idle timeout, and the limit on concurrent connections
HELP = {
    "cpkit_operator_leader": "1 if this replica is the leader.",
    "cpkit_operator_reconciles_total": "Reconciliations by controller and outcome.",
    "cpkit_backup_timestamp_seconds": "Time of the newest backup in the backup location.",
    "cpkit_backup_drill_timestamp_seconds": "Time of the latest successful drill of a backup in the backup location.",
    "cpkit_backups": "Number of backups in the backup location.",
}
Controller = Literal["health", "changes", "backups", "stores"]


def no_reconciles() -> Counter[tuple[str, str]]:
    """Start every counter at 0, because Prometheus sees no increase in a series that first appears at 1."""
    return Counter(dict.fromkeys(product(get_args(Controller), ("done", "failed")), 0))


@dataclass
class Metrics:
    """This replica's metrics, and the latest health metrics that it collected."""

    cluster: str = ""
    leads: bool = False
    answered: float = field(default_factory=time.monotonic)  # time of the last API response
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
        drills = [manifest["proven"]["at"] for manifest in manifests if manifest["proven"]]
        samples: list[Sample] = [("cpkit_backups", label, len(manifests))]
        for name, times in (
            ("cpkit_backup_timestamp_seconds", [manifest["created"] for manifest in manifests]),
            ("cpkit_backup_drill_timestamp_seconds", drills),
        ):
            samples += [(name, label, max(datetime.fromisoformat(at).timestamp() for at in times))] if times else []
        self.stores[store] = tuple(samples)

    @contextmanager
    def reconcile(self, controller: Controller) -> Iterator[None]:
        """Count a reconciliation by its outcome."""
        outcome = "failed"
        try:
            yield
            outcome = "done"
        finally:
            self.reconciles[controller, outcome] += 1

    def __str__(self) -> str:
        samples: list[Sample] = [("cpkit_operator_leader", {}, self.leads)]
        samples += [sample for store in self.stores.values() for sample in store]
        samples += [
            ("cpkit_operator_reconciles_total", {"controller": controller, "outcome": outcome}, count)
            for (controller, outcome), count in sorted(self.reconciles.items())
        ]
        return self.health + format_metrics(self.cluster, samples, HELP)


class Server(ThreadingHTTPServer):
    """An HTTP server with a connection limit. At the limit, a new connection replaces the oldest."""

    request_queue_size = 128  # with the default of 5, a burst of connections delays the kubelet's probes by seconds

    def __init__(self, port: int, handler: type[BaseHTTPRequestHandler]) -> None:
        super().__init__(("", port), handler)
        self._clients: dict[Any, None] = {}  # client sockets, oldest first

    def process_request(self, request: Any, client_address: Any) -> None:
        """Close the oldest connections if necessary, then serve the new one."""
        for oldest in [*self._clients][: 1 - MOST_CLIENTS]:
            with suppress(OSError):  # already closed
                oldest.shutdown(SHUT_RDWR)
        self._clients[request] = None
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        """Stop tracking a connection and close it."""
        self._clients.pop(request, None)
        super().shutdown_request(request)


def serve(metrics: Metrics, port: int) -> None:
    """Serve /healthz, /readyz and /metrics until the process exits."""
    pages: Mapping[str, Callable[[], tuple[HTTPStatus, str]]] = {
        "/healthz": lambda: (HTTPStatus.OK, "ok\n"),
        "/readyz": lambda: (
            (HTTPStatus.OK, "ok\n")
            if metrics.ready
            else (HTTPStatus.SERVICE_UNAVAILABLE, "the Kubernetes API is unreachable\n")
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
            """Do not log requests, which are mostly probes."""

    Thread(target=Server(port, Handler).serve_forever, daemon=True).start()
