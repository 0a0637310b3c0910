"""List and watch one kind of API object with the kubelet's certificate."""

from __future__ import annotations

import json
import random
import socket
import ssl
import threading
import time
from contextlib import closing, suppress
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from policy_objects import Object

PAGE_SIZE = 500  # objects
LARGEST_RESPONSE = 16 << 20  # bytes of a page or an event; larger pages are requested again with fewer objects
LIST_TIMEOUT = 70  # seconds; the API server gives up after 60
WATCH_SECONDS = (120, 180)  # a watch is renewed at a random time in this range
# The longest backoff in seconds. A failed connection puts no load on the API server, so it is retried sooner.
LONGEST_BACKOFF, LONGEST_RECONNECT, LONGEST_RETRY_AFTER = 30, 4, 300
KEEPALIVE = {socket.TCP_KEEPIDLE: 5, socket.TCP_KEEPINTVL: 2, socket.TCP_KEEPCNT: 3}  # detects a dead API server


class ApiError(Exception):
    """An HTTP error, or an ERROR event in a watch."""

    def __init__(self, code: int, message: str, retry_after: object) -> None:
        super().__init__(f"HTTP {code}")
        self.expired = code == 410 or "Too large resource version" in message
        self.retry_after = 0.0
        with suppress(ValueError):  # the API server sends seconds, never a date
            self.retry_after = min(max(0, int(str(retry_after))), LONGEST_RETRY_AFTER)


def backoff(failures: int, longest: float, retry_after: float = 0.0) -> float:
    """Seconds to wait: exponential, and with jitter so that nodes do not retry together."""
    return retry_after + min(longest, 2.0 ** min(failures - 1, 10)) * random.uniform(0.5, 1)  # noqa: S311


class Watch(threading.Thread):
    """Keeps `reduce(object)` for every object under an API path, by namespace/name."""

    def __init__(self, server: str, pki: Path, path: str, reduce: Callable[[Object], Any], fields: str = "") -> None:
        super().__init__(daemon=True)
        self.server, self.pki, self.path, self.reduce, self.fields = server, pki, path, reduce, fields
        self.kind = path.rpartition("/")[2]
        self.objects: dict[str, Any] | None = None  # None until the first list is complete
        self.changes = 0
        self.error = ""  # why `objects` may be out of date
        self._version = ""  # where the watch resumes; empty when a list is needed
        self._listed: dict[str, Any] = {}  # a list in progress, which survives errors
        self._continue, self._page_size = "", PAGE_SIZE
        self._failures = self._relists = 0  # since the last progress
        self._stream_failed = False

    def run(self) -> None:
        while True:
            longest, retry_after = LONGEST_BACKOFF, 0.0
            try:
                with closing(self._connect()) as connection:
                    if not self._version:
                        self._list(connection)
                    self._watch(connection)
                continue
            except ApiError as error:
                retry_after = error.retry_after
                if error.expired:
                    self._start_over()
                if not error.expired or self._relists > 1:  # one expired version is routine
                    self.error = str(error)
            except (OSError, HTTPException, json.JSONDecodeError) as error:
                longest, self.error = LONGEST_RECONNECT, str(error) or type(error).__name__
            except (ValueError, TypeError, LookupError, AttributeError) as error:
                self._start_over()
                self.error = f"unexpected response: {error!r}"
            self._failures += 1
            time.sleep(backoff(max(self._failures, self._relists), longest, retry_after))

    def _start_over(self) -> None:
        self._version, self._continue, self._listed = "", "", {}
        self._relists += 1

    def _connect(self) -> HTTPSConnection:
        context = ssl.create_default_context(cafile=self.pki / "ca.crt")  # read each time, to pick up renewed files
        context.load_cert_chain(self.pki / "kubelet.crt", self.pki / "kubelet.key")
        return HTTPSConnection(self.server, timeout=10, context=context)

    def _get(self, connection: HTTPSConnection, timeout: float, query: dict[str, object]) -> HTTPResponse:
        connection.request("GET", f"{self.path}?{urlencode({'fieldSelector': self.fields, **query})}")
        connection.sock.settimeout(timeout)
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in KEEPALIVE.items():
            connection.sock.setsockopt(socket.IPPROTO_TCP, option, value)
        response = connection.getresponse()
        if response.status != 200:
            with response:
                message = response.read(4096).decode(errors="replace")
            raise ApiError(response.status, message, response.getheader("Retry-After"))
        return response

    def _list(self, connection: HTTPSConnection) -> None:
        while not self._version:
            with self._get(
                connection, LIST_TIMEOUT, {"limit": self._page_size, "continue": self._continue}
            ) as response:
                body = response.read(LARGEST_RESPONSE + 1)
            if len(body) > LARGEST_RESPONSE:
                if self._page_size == 1:
                    raise ValueError(f"an object is larger than {LARGEST_RESPONSE >> 20} MiB")
                self._page_size = max(1, self._page_size // 4)
                connection.close()
                continue
            if len(body) < LARGEST_RESPONSE // 4:
                self._page_size = min(PAGE_SIZE, self._page_size * 2)
            page = json.loads(body)
            self._listed.update((name_of(item), self.reduce(item)) for item in page["items"] or ())
            self._continue, self._failures = page["metadata"].get("continue", ""), 0
            if not self._continue:
                self._version = page["metadata"]["resourceVersion"]
        self.objects, self._listed, self.error = self._listed, {}, ""
        self.changes += 1

    def _watch(self, connection: HTTPSConnection) -> None:
        seconds = random.randint(*WATCH_SECONDS)  # noqa: S311
        query = {"watch": 1, "resourceVersion": self._version, "allowWatchBookmarks": 1, "timeoutSeconds": seconds}
        with self._get(connection, seconds + 15, query) as response:
            if not self._stream_failed:  # otherwise, only an event proves that the watch works again
                self.error = ""
            began, version = time.monotonic(), self._version
            try:
                while line := response.readline(LARGEST_RESPONSE):
                    self._apply(json.loads(line))
            finally:
                lasted = time.monotonic() - began > 2
                if lasted:
                    self._failures = self._relists = 0
                self._stream_failed = not lasted and version == self._version
        if self._stream_failed:
            raise ConnectionError("the watch ended immediately")
        self.error = ""

    def _apply(self, event: Object) -> None:
        kind, item = event["type"], event["object"]
        if kind == "ERROR":
            retry_after = (item.get("details") or {}).get("retryAfterSeconds")
            raise ApiError(item.get("code", 500), item.get("message", ""), retry_after)
        if kind != "BOOKMARK" and self.objects is not None:
            name, value = name_of(item), None if kind == "DELETED" else self.reduce(item)
            changed = self.objects.get(name) != value
            if value is None:
                self.objects.pop(name, None)
            else:
                self.objects[name] = value
            self.changes += changed
        self._version, self.error = item["metadata"]["resourceVersion"], ""
        self._failures = self._relists = 0


def name_of(item: Object) -> str:
    return f"{item['metadata'].get('namespace', '')}/{item['metadata']['name']}".lstrip("/")
