"""Read the facts that the health checks need."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from cpkit.layout.paths import OPT
from cpkit.snapshot.agent import pki
from cpkit.snapshot.agent.services import BEFORE_CHANGE, READERS, read_services
from cpkit.snapshot.agent.system import LOOPBACK, Facts, Tasks, cluster_marker, disk, in_parallel, interfaces, runtime


def read_health(
    role: str,
    peers: Mapping[str, str],
    data_dir: str,
    address: str,
    endpoint: tuple[str, int],
    dns: Sequence[str],
    seconds: float,
    reader: str = "Services",
    member: bool = True,
    issuers: Iterable[Sequence[str]] = (),
    wal_dir: str = "",
    host_paths: Mapping[str, str] | None = None,
) -> Facts:
    """Read a node for at most `seconds`. Facts that fail or time out are listed in `missing`.

    Without `member`, etcd is external. Each role imports only its own modules, which saves compiling the others.
    """
    began = time.time()
    node = READERS[reader](role, address)
    pki.HOST_PATHS.update(host_paths or {})
    pki.MOVED.update(node.moved() if role == "control_plane" else {})
    tasks: Tasks = {
        ("services", ""): partial(read_services, node, member),
        ("files", ""): lambda: pki.compared_files(node.encryption()),
        ("kept_change", ""): Path(BEFORE_CHANGE).is_dir,
    }
    if role == "load_balancer":
        tasks["certificates", ""] = pki.balancer_certificates
        tasks["servers", ""] = haproxy_backends
        tasks["addresses", ""] = lambda: [cidr.split("/")[0] for link in interfaces() for cidr in link["addresses"]]
    else:
        from cpkit.snapshot.agent.pod_network import pod_network_tasks

        tasks.update(pod_network_tasks(node, dns))
        tasks["certificates", ""] = partial(pki.certificates, node.certificates)
        tasks["room", ""] = partial(disk, OPT)
        tasks["runtime", ""] = runtime
        tasks["served", "10250"] = partial(pki.served_certificate, LOOPBACK, 10250)
    if role == "control_plane":
        from cpkit.snapshot.agent.control_plane import control_plane_tasks
        from cpkit.snapshot.agent.web import check_issuers

        tasks.update(control_plane_tasks(node, address, peers, endpoint, member))
        tasks["issuers", ""] = partial(check_issuers, issuers)
        tasks["disk", ""] = partial(disk, data_dir)
        wal = Path(wal_dir or f"{data_dir}/member/wal")
        tasks["etcd_data", ""] = lambda: any(wal.glob("*.wal"))  # etcd's own test for existing data
    facts, missing = in_parallel(tasks, seconds)
    certificates: Facts = {name: facts.pop(name) for name in ("certificates", "served") if name in facts}
    host = {**facts.pop("services", {}), **facts, "moved": pki.MOVED, "missing": missing, "uptime": time.monotonic()}
    host["cluster"] = cluster_marker()["name"]
    return {"clock": [began, time.time()], "host": host, **certificates}


def haproxy_backends() -> dict[str, dict[str, str]]:
    """Read the status of each API server from HAProxy."""
    import csv

    from cpkit.snapshot.agent.web import http_get

    rows = csv.DictReader(http_get(8404, "/stats;csv")[1].lstrip("# ").splitlines())
    return {
        row["svname"]: {"status": row["status"], "check": (row.get("check_status") or "").lstrip("* ")}
        for row in rows
        if row["pxname"] == "kube-apiserver" and row["svname"] not in ("FRONTEND", "BACKEND")
    }
