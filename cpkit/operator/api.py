"""The operator's access to the Kubernetes API: custom resources, the inventory Secret, and the leader Lease."""

import base64
import secrets
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import wraps
from pathlib import Path
from threading import Lock
from time import monotonic, sleep
from typing import Any

from kubernetes.client import ApiClient, ApiException, Configuration, CoordinationV1Api
from kubernetes.leaderelection.resourcelock.leaselock import LeaseLock
from urllib3.exceptions import HTTPError

from cpkit.errors import CpkitError, UsageError
from cpkit.kube import Api, ApiError
from cpkit.operations.operator import GROUP, NAMESPACE, SECRET
from cpkit.operator.rules import timestamp
from cpkit.paths import replace_file

VERSION = "v1alpha1"
# Key in the inventory Secret -> path in the inventory directory.
INVENTORY_FILES = {
    "hosts.yml": "hosts.yml",
    "all.yml": "group_vars/all.yml",
    "known_hosts": "known_hosts",
    "id_ed25519": "id_ed25519",
}
LEASE = "cpkit-operator"
# A leader that cannot renew its Lease exits within 3 + 4 + 2 x 2 + 3 s, before another replica can take it.
LEASE_SECONDS, RENEW_SECONDS, RETRY_SECONDS = 14, 4, 3
REQUEST_TIMEOUT, CONNECT_TIMEOUT, RETRY_PAUSE = 2.0, 0.6, 0.2
RESTARTING = {429, 500, 503}  # responses from an API server that is stopping, starting, or without etcd
CONFLICT = 409
LONGEST_EVENT = 1024


@dataclass(frozen=True)
class Objects:
    """The operator's custom resources in its namespace."""

    api: Api

    def path(self, plural: str, name: str = "") -> str:
        return f"/apis/{GROUP}/{VERSION}/namespaces/{NAMESPACE}/{plural}" + (f"/{name}" if name else "")

    def get(self, plural: str, name: str) -> dict[str, Any]:
        """Return an object, or an empty dict if it does not exist."""
        return self.api.get(self.path(plural, name)) or {}

    def items(self, plural: str) -> list[dict[str, Any]]:
        return [*self.api.items(self.path(plural))]

    def create(self, plural: str, kind: str, metadata: Mapping[str, Any], spec: Mapping[str, Any]) -> bool:
        """Create an object; return False if it already exists."""
        body = {"apiVersion": f"{GROUP}/{VERSION}", "kind": kind, "metadata": metadata, "spec": spec}
        try:
            self.api.request("POST", self.path(plural), body)
        except ApiError as error:
            if error.status != CONFLICT:
                raise
            return False
        return True

    def delete(self, plural: str, name: str) -> None:
        self.api.request("DELETE", self.path(plural, name))

    def patch(self, plural: str, name: str, change: Mapping[str, Any]) -> None:
        self.api.request("PATCH", self.path(plural, name), change)

    def patch_status(self, plural: str, name: str, status: Mapping[str, Any]) -> None:
        self.api.request("PATCH", f"{self.path(plural, name)}/status", {"status": status})

    def event(self, about: Mapping[str, Any], reason: str, message: str, *, kind: str = "Warning") -> None:
        """Post an Event, which `kubectl describe` shows for the object."""
        meta, now = about["metadata"], timestamp(datetime.now(UTC))
        fields = {"apiVersion": about["apiVersion"], "kind": about["kind"], "name": meta["name"], "uid": meta["uid"]}
        body = {
            "metadata": {"generateName": f"{meta['name']}-", "namespace": NAMESPACE},
            "involvedObject": {**fields, "namespace": NAMESPACE},
            "type": kind,
            "reason": reason,
            "message": message[:LONGEST_EVENT],
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
            "source": {"component": LEASE},
        }
        self.api.request("POST", f"/api/v1/namespaces/{NAMESPACE}/events", body)

    def kinds(self) -> list[dict[str, Any]]:
        """Return the API resources in cpkit's group; the list is empty until the CRDs exist."""
        discovery: dict[str, Any] = self.api.get(f"/apis/{GROUP}/{VERSION}") or {}
        return [*discovery.get("resources", ())]

    def namespace(self) -> dict[str, Any]:
        return self.api.get(f"/api/v1/namespaces/{NAMESPACE}") or {"metadata": {"deletionTimestamp": ""}}


@dataclass
class InventorySecret:
    """The inventory Secret, with a working copy on tmpfs that cpkit commands read and modify."""

    api: Api
    directory: Path
    _synced: dict[str, bytes] = field(default_factory=dict, repr=False)
    _reading: Lock = field(default_factory=Lock, repr=False)

    @property
    def path(self) -> str:
        return f"/api/v1/namespaces/{NAMESPACE}/secrets/{SECRET}"

    def read(self) -> Path:
        """Update the working copy from the Secret. If the API is unavailable, keep the existing copy."""
        with self._reading:
            try:
                secret = self.api.get(self.path)
            except CpkitError:
                if not self._synced:
                    raise
                return self.directory
            if not secret:
                raise UsageError(f"Secret {SECRET} does not exist", hint="Create it: cpkit operator install")
            contents = {key: base64.b64decode(secret["data"][key]) for key in INVENTORY_FILES}
            for key, data in contents.items():
                if self._synced.get(key) != data:  # keep a command's local changes until they are saved
                    path = self.directory / INVENTORY_FILES[key]
                    path.parent.mkdir(parents=True, exist_ok=True)
                    replace_file(path, data.decode(), mode=0o600)
            self._synced = contents
            return self.directory

    def save(self) -> None:
        """Write a command's changes back to the Secret, such as the new versions after an upgrade."""
        with self._reading:
            contents = {key: (self.directory / path).read_bytes() for key, path in INVENTORY_FILES.items()}
            if changed := {key: data for key, data in contents.items() if data != self._synced[key]}:
                encoded = {key: base64.b64encode(data).decode() for key, data in changed.items()}
                self.api.request("PATCH", self.path, {"data": encoded})
                self._synced = contents


def patient(call: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a client call to retry for a limited time, because another API server may respond while one restarts.

    Every failure is raised as ApiException, the only error that the leader election handles.
    """

    @wraps(call)
    def limited(*args: Any, **options: Any) -> Any:
        end = monotonic() + REQUEST_TIMEOUT
        while True:
            left = max(0.1, end - monotonic())  # the sleep may have overrun the deadline
            try:
                return call(*args, **options, _request_timeout=(min(CONNECT_TIMEOUT, left), left))
            except (HTTPError, OSError) as error:
                failure = ApiException(status=0, reason=str(error))
            except ApiException as error:
                if error.status not in RESTARTING:
                    raise
                failure = error
            if monotonic() + RETRY_PAUSE >= end:
                raise failure
            sleep(RETRY_PAUSE)

    return limited


class Lease(LeaseLock):  # type: ignore[misc]
    """The leader's Lease. Requests time out, so that a hung API server cannot hide the loss of the Lease."""

    def __init__(self, answered: Callable[[], None]) -> None:
        super().__init__(LEASE, NAMESPACE, f"{socket.gethostname()}_{secrets.token_hex(4)}")
        configuration = Configuration.get_default_copy()
        configuration.retries = False  # every retry would get the full timeout again
        self.api_instance = CoordinationV1Api(ApiClient(configuration))
        self._answered = answered
        for name in ("read_namespaced_lease", "create_namespaced_lease", "replace_namespaced_lease"):
            setattr(self.api_instance, name, patient(getattr(self.api_instance, name)))

    def get(self, name: str, namespace: str) -> tuple[bool, Any]:
        exists, lease = super().get(name, namespace)
        if exists or lease.status:
            self._answered()
        return exists, lease

    def release(self) -> None:
        """Release the Lease, so that another replica can take over immediately."""
        body = {"spec": {"holderIdentity": None}}
        self.api_instance.patch_namespaced_lease(self.name, self.namespace, body, _request_timeout=REQUEST_TIMEOUT)
