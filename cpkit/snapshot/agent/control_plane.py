"""Read the health facts of a control-plane node."""

from __future__ import annotations

import errno
import json
import re
import socket
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path

from cpkit.layout.paths import CONFIG, OPT, PKI, STATE
from cpkit.snapshot.agent.pki import embedded, keys, rotation, served_certificate, tls_context
from cpkit.snapshot.agent.services import API, CONTROLLERS, Kubespray, Services, unit_file
from cpkit.snapshot.agent.system import LOOPBACK, Facts, Tasks, describe, first_match, read_text
from cpkit.snapshot.agent.web import http_get, probe

ETCD, PEERS = 2379, 2380  # the peer port is the only one that is not served on loopback
CA, ETCD_CLIENT = f"{PKI}/ca.crt", f"{PKI}/etcd/healthcheck-client"
API_CLIENT = f"{PKI}/healthcheck-client"  # cpkit's own credential for the API
# Each TLS server's port, a client certificate that keeps it from logging an error, and the server name to request.
# The API server has a separate in-memory certificate for its loopback client.
SERVERS = {
    "2379": (ETCD, ETCD_CLIENT, ""),
    "2380": (PEERS, f"{PKI}/etcd/peer", ""),
    "6443": (API, "", ""),
    "loopback": (API, "", "apiserver-loopback-client"),
    "10257": (10257, "", ""),
    "10259": (10259, "", ""),
}
# Client certificates, and the port that must accept each.
CLIENTS = {
    "apiserver-etcd-client": ETCD,
    "etcd/healthcheck-client": ETCD,
    "etcd/peer": PEERS,
    "apiserver-kubelet-client": API,
    "front-proxy-client": API,
    "admin.conf": API,
}
FRONT_PROXY_HEADERS = {"X-Remote-User": "cpkit", "X-Remote-Group": "system:authenticated"}
EARLIER_TIMERS = ("cpkit-backup.timer", "cpkit-renewal.timer")  # installed by cpkit's first release
# Other conditions are informational, such as node-problem-detector's and the maintenance conditions of 1.37.
PRESSURE = ("MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable")


def control_plane_tasks(
    node: Services, address: str, peers: Mapping[str, str], endpoint: tuple[str, int], member: bool
) -> Tasks:
    """List the tasks that probe the control plane. Without `member`, etcd is external."""
    ports = {API, ETCD, PEERS} if member else {API}
    tasks: Tasks = {
        ("kube_nodes", ""): partial(kube_nodes, node.api),
        ("without_kubelet", ""): without_kubelet,
        ("earlier_timers", ""): lambda: [
            name for name in EARLIER_TIMERS if Path("/etc/systemd/system", name).is_file()
        ],
        ("fsync", ""): partial(fsync_histogram, node),
        ("keys", ""): lambda: keys(node.encryption()),
        ("rotation", ""): rotation,
        ("outdated", ""): node.outdated,
        ("kept", ""): Path(STATE, "previous").is_dir,
        ("kept_encryption", ""): Path(STATE, "previous-encryption").is_dir,
        ("etcd_forgot", ""): lambda: lacks_entries(node.etcd_log()),
        ("etcd_lost_address", ""): partial(lost_address, node.definition("etcd")),
        ("probes", "readyz"): partial(
            probe, node.api[1], "/readyz?verbose", partial(tls_context, CA), None, node.api[0]
        ),
        ("probes", "endpoint"): partial(probe_endpoint, *endpoint, 1 + len(peers)),
    }
    for name, (port, *how) in SERVERS.items():
        tasks["served", name] = partial(
            served_certificate, address if port == PEERS else LOOPBACK, node.port(port), *how
        )
    clients = {**CLIENTS, **{name + node.controller_credential: API for name in ("controller-manager", "scheduler")}}
    if Path(f"{API_CLIENT}.crt").exists():
        clients["healthcheck-client"] = API
    for name, port in clients.items():
        if port in ports:
            tasks["clients", name] = partial(try_client, name, node.port(port), address)
    for name, port in CONTROLLERS.items():
        tasks["probes", name] = partial(probe, port, "/healthz", tls_context)
        tasks["leases", name] = partial(lease, name, node.api)
    for peer, peer_address in peers.items():
        for port in ports - {ETCD}:
            tasks["peers", f"{peer}:{port}"] = partial(dial, peer_address, node.port(port))
    return tasks


def probe_endpoint(host: str, port: int, times: int) -> Facts:
    """Probe the API endpoint several times and stop at a failure, because only one backend may be broken."""
    result: Facts = {}
    for _ in range(times):
        result = probe(port, "/readyz", partial(tls_context, CA), address=host)
        if result.get("status") != 200:
            break
    return result


def try_client(name: str, port: int, address: str) -> Facts:
    """Check that a server accepts the client certificate that is on disk."""
    client = embedded(f"{CONFIG}/{name}") if name.endswith(".conf") else f"{PKI}/{name}"
    headers = FRONT_PROXY_HEADERS if name == "front-proxy-client" else None
    path = "/health" if port == ETCD else "/version"
    return probe(port, path, partial(tls_context, client=client), headers, address if port == PEERS else LOOPBACK)


def dial(address: str, port: int) -> str:
    """Return why a TLS handshake with another node fails, or "" if it succeeds."""
    try:
        with socket.create_connection((address, port), 1.0) as stream:
            context = tls_context(f"{PKI}/etcd/ca.crt", f"{PKI}/etcd/peer") if port == PEERS else tls_context(CA)
            context.wrap_socket(stream, server_hostname=address).close()
    except (OSError, ValueError) as error:
        return describe(error)
    return ""


def api_clients() -> Iterator[ssl.SSLContext]:
    """Yield cpkit's own credential, then the admin credential, which is the only one that earlier releases have."""
    with suppress(OSError):  # it is missing, or does not match its key
        yield tls_context(CA, API_CLIENT)
    yield tls_context(CA, embedded(f"{CONFIG}/admin.conf"))


def api_object(path: str, api: tuple[str, int]) -> Facts:
    """Read an object or a list from this node's API server."""
    status, body = 0, ""
    for context in api_clients():
        status, body, _ = http_get(api[1], path, context, address=api[0])
        if status not in (401, 403):  # the cluster may have no role for cpkit's credential
            break
    if status != 200:
        raise ValueError(f"HTTP {status}")
    return dict(json.loads(body))


def lease(name: str, api: tuple[str, int]) -> Facts:
    """Read a leader election's Lease."""
    spec = api_object(f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}", api)["spec"]
    renewed = datetime.fromisoformat(spec["renewTime"].replace("Z", "+00:00")).timestamp()
    return {
        "holder": spec.get("holderIdentity") or "",
        "age": time.time() - renewed,
        "duration": spec["leaseDurationSeconds"],
    }


def kube_nodes(api: tuple[str, int]) -> dict[str, Facts]:
    """Read the cluster's Node objects."""
    return {node["metadata"]["name"]: kube_node(node) for node in api_object("/api/v1/nodes", api)["items"]}


def kube_node(node: Facts) -> Facts:
    conditions = {condition["type"]: condition for condition in node["status"].get("conditions", [])}
    ready = conditions.get("Ready", {})
    return {
        "ready": ready.get("status") == "True",
        "reason": ready.get("message") or "the kubelet has not posted its status yet",
        "pressure": [name for name in PRESSURE if conditions.get(name, {}).get("status") == "True"],
        "version": node["status"]["nodeInfo"]["kubeletVersion"].lstrip("v"),
        "runtime": node["status"]["nodeInfo"]["containerRuntimeVersion"],
        "cordoned": node["spec"].get("unschedulable", False),
        "drained": "cpkit/drained" in node["metadata"].get("annotations", {}),
        "pod_range": node["spec"].get("podCIDR", ""),
        "announced": "flannel.alpha.coreos.com/backend-type" in node["metadata"].get("annotations", {}),
        "labelled": "node-role.kubernetes.io/control-plane" in node["metadata"].get("labels", {}),
    }


def without_kubelet() -> bool:
    """Check whether the control plane runs without a kubelet, as cpkit's first release installed it."""
    installed = Path(OPT, "kubelet", "current").is_symlink() or Path(PKI, "kubelet.crt").is_file()
    return Path(unit_file("kube-apiserver")).is_file() and not installed


def fsync_histogram(node: Services) -> dict[str, float]:
    """Read the histogram of etcd's WAL fsync latency. Kubespray's etcd serves metrics only on the client port."""
    if isinstance(node, Kubespray):
        _, metrics, _ = http_get(ETCD, "/metrics", tls_context(client=ETCD_CLIENT))
    else:
        _, metrics, _ = http_get(2381, "/metrics")
    buckets = re.findall(r'\netcd_disk_wal_fsync_duration_seconds_bucket\{le="([^"]+)"\} (\S+)', metrics)
    return {bound: float(count) for bound, count in buckets}


def lost_address(definition: str) -> str:
    """Return etcd's peer address if this host no longer has it."""
    address = first_match(r"(?:--listen-peer-urls|ETCD_LISTEN_PEER_URLS)=https://([\d.]+):", read_text(definition))
    with socket.socket() as attempt:
        try:
            attempt.bind((address, 0))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return address
            raise
    return ""


def lacks_entries(log: str) -> bool:
    """Check whether etcd crashes on startup because its WAL lacks entries that it acknowledged to the leader."""
    since_serving = log.rpartition("ready to serve client requests")[2]
    return bool(re.search(r"tocommit\(\d+\) is out of range \[lastIndex\(\d+\)\]", since_serving))
