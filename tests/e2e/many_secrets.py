"""Create many Secrets in a cluster, and check how etcd stores them."""

import json
import re
import ssl
import threading
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from http.client import HTTPSConnection

from cpkit.inventory.load import load_inventory
from cpkit.snapshot.etcd import open_member
from tests.e2e.cluster import Cluster

NAMESPACE = "many"
CLIENTS = 8
ENVELOPE = re.compile(rb"k8s:enc:secretbox:v1:([^:]+):")
START, END = b"/registry/secrets/", b"/registry/secrets0"


def value(name: str) -> str:
    """Return the content of the Secret with this name."""
    return sha256(name.encode()).hexdigest() * 8


def create(cluster: Cluster, context: ssl.SSLContext, count: int) -> None:
    """Create Secrets in a new namespace, from several clients with persistent connections."""
    endpoint, thread = load_inventory(cluster.lab.inventory).endpoint, threading.local()

    def post(path: str, body: object) -> None:
        if not hasattr(thread, "api"):
            thread.api = HTTPSConnection(endpoint.host, endpoint.port, timeout=30, context=context)
        thread.api.request("POST", f"/api/v1/namespaces{path}", json.dumps(body), {"Content-Type": "application/json"})
        answer = thread.api.getresponse()
        content = answer.read()
        assert answer.status == 201, content

    def create_one(number: int) -> None:
        name = f"s{number:05}"
        data = {"value": b64encode(value(name).encode()).decode()}
        post(f"/{NAMESPACE}/secrets", {"metadata": {"name": name}, "data": data})

    post("", {"metadata": {"name": NAMESPACE}})
    with ThreadPoolExecutor(CLIENTS) as pool:
        for _ in pool.map(create_one, range(count)):
            pass


def changed_secrets(cluster: Cluster) -> list[str]:
    """Return the Secrets whose content in the API is no longer the original."""
    items = json.loads(cluster.kubectl("get", "secrets", "-n", NAMESPACE, "-o", "json"))["items"]
    contents = {item["metadata"]["name"]: b64decode(item["data"]["value"]).decode() for item in items}
    return [name for name, data in contents.items() if data != value(name)]


def count_by_key(cluster: Cluster) -> dict[str, int]:
    """Count the Secrets in etcd by encryption key; unencrypted ones have an empty name."""
    return dict(Counter(match[1].decode() if (match := ENVELOPE.match(raw)) else "" for raw in _values(cluster)))


def _values(cluster: Cluster) -> Iterator[bytes]:
    with open_member(load_inventory(cluster.lab.inventory).control_plane[-1], timeout=60) as client:
        start = START
        while rows := client.rows(start, END, revision=0, limit=500):
            yield from (row.value for row in rows)
            start = rows[-1].key + b"\0"
