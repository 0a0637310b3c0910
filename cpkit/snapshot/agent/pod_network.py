"""Read the state of Pod networking and DNS on a node."""

from __future__ import annotations

import json
import re
import socket
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from cpkit.layout.paths import CONFIG, GUARD_UNIT, POLICY_UNIT
from cpkit.snapshot.agent.nftables import dropped_forwards
from cpkit.snapshot.agent.services import Services, unit_file
from cpkit.snapshot.agent.system import REQUEST_TIMEOUT, Facts, Tasks, describe, first_match, read_text, run, shared

CNI_CONFIG = "/etc/cni/net.d/10-containerd-net.conflist"


def pod_network_tasks(node: Services, dns: Sequence[str]) -> Tasks:
    """List the tasks for a node that runs Pods. `dns` is the cluster's DNS server and a name to resolve."""
    tables = shared(lambda: run("nft", "list", "tables", "ip").split())
    return {
        ("dns", ""): lambda: query_dns(node.dns(dns[0]), dns[1]),
        ("forwarding", ""): lambda: Path("/proc/sys/net/ipv4/ip_forward").read_text().strip() == "1",
        ("pod_range", ""): lambda: first_match(r'"subnet": "([^"]+)"', read_text(CNI_CONFIG)),
        ("overruled", ""): lambda: overruled(tables()),
        ("policy_rules", ""): lambda: POLICY_UNIT in tables(),
        ("policy_trouble", ""): lambda: max(map(read_text, Path("/run", POLICY_UNIT).glob("*")), default="")[:300],
        ("policy_status", ""): policy_status,
        ("pod_guard", ""): partial(pod_guard, node),
        ("dropped_forwards", ""): dropped_forwards,
        ("connections", ""): conntrack_usage,
        ("pods_lack_dns", ""): partial(pods_lack_dns, node.kubelet_config),
    }


def overruled(tables: Sequence[str]) -> list[str]:
    """List the components whose rules or routes were deleted. keep_network.py makes them restore these."""
    lost = {
        "kube-proxy": "mode: nftables" in read_text(f"{CONFIG}/kube-proxy.yaml") and "kube-proxy" not in tables,
        "flannel": Path(CONFIG, "flannel.json").exists() and ("flannel-ipv4" not in tables or lacks_routes()),
    }
    return [name for name, is_lost in lost.items() if is_lost]


def lacks_routes() -> bool:
    """Check whether any of flannel's neighbors has no route."""
    routes = run("ip", "route", "show", "dev", "flannel.1")
    neighbors = run("ip", "neighbour", "show", "dev", "flannel.1", "nud", "permanent")
    return any(line.split()[0] not in routes for line in neighbors.splitlines())


def pod_guard(node: Services) -> str:
    """Return the state of the rules that keep Pods from injecting VXLAN packets and spoofing addresses."""
    if not Path(unit_file(GUARD_UNIT)).exists():
        return "not installed"
    if " drop" not in run("nft", "list", "table", "ip", GUARD_UNIT):
        return "no rules"
    return "active" if node.is_active(GUARD_UNIT) else "stopped"


def policy_status(path: str = f"/run/{POLICY_UNIT}/status/status.json") -> Facts | None:
    """Read the NetworkPolicy controller's heartbeat and rejected policies. Earlier releases write no status."""
    if not (text := read_text(path)):
        return None
    status = json.loads(text)
    return {
        "heartbeat_age": time.monotonic() - status["heartbeat"],
        "rejected": status["rejected"],
        "rejected_count": status["rejected_count"],
    }


def conntrack_usage() -> list[int]:
    """Return the number of entries in the conntrack table, and its size."""
    return [int(read_text(f"/proc/sys/net/netfilter/nf_conntrack_{name}") or 0) for name in ("count", "max")]


def query_dns(server: str, name: str) -> str:
    """Return why the cluster's DNS server does not resolve a name, or "" if it does."""
    if not Path(CONFIG, "kubelet.conf").exists():
        return "this host has not joined the cluster yet"  # the query would only time out
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0\0\1\0\1"
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stream:
            stream.settimeout(REQUEST_TIMEOUT)
            stream.connect((server, 53))
            stream.send(b"cp\1\0\0\1\0\0\0\0\0\0" + question)
            response = stream.recv(512)
    except OSError as error:
        return describe(error)
    return "" if response[7] else f"no A record for {name}"


def nameservers(path: str) -> tuple[list[str], list[str]]:
    """List the nameservers in a resolv.conf, and those among them that have a loopback address."""
    servers = re.findall(r"^nameserver\s+(\S+)", read_text(path), re.MULTILINE)
    return servers, [server for server in servers if server.startswith(("127.", "::1"))]


def pods_lack_dns(kubelet_config: str) -> str:
    """Return why Pods have no upstream DNS server, or "" if they have one."""
    path = first_match(r"^resolvConf: ['\"]?([^'\"\s]+)", read_text(kubelet_config))
    if path and not Path(path).exists():
        return f"{path} is missing"
    servers, loopback = nameservers(path)
    if servers and servers == loopback:
        return f"{path} lists only {servers[0]}, a loopback address that Pods cannot reach"
    return ""
