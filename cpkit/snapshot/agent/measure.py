"""Measure fsync latency, test the ports between nodes, and find out who has the VIP.

This runs on all nodes at the same time. Each node opens the ports that it will need and connects to those of the
others. It stops as soon as all results are known, and leaves nothing behind.
"""

from __future__ import annotations

import errno
import os
import select
import socket
import struct
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cpkit.snapshot.agent.system import Facts

WRITE = b"\0" * 2300  # the write size that etcd's documentation uses to benchmark disks
ETH_ARP = 0x0806
CONNECT_TIMEOUT = 4.0  # seconds; longer than the first two retransmissions of a lost SYN
GREETING = b"cpkit\n"  # sets these probes apart from load balancers and etcd members, which keep connecting


def measure_fsync(path: str, count: int, seconds: float) -> Facts:
    """Measure the latency of write and fdatasync, as etcd's WAL uses them, in milliseconds."""
    latencies: list[float] = []
    end = time.monotonic() + seconds
    try:
        with tempfile.TemporaryFile(dir=path, buffering=0) as file:  # unlinked immediately
            while len(latencies) < count and time.monotonic() < end:
                start = time.monotonic()
                file.write(WRITE)
                os.fdatasync(file.fileno())
                latencies.append((time.monotonic() - start) * 1000)
    except OSError as error:
        return {"path": path, "error": error.strerror or str(error)}
    latencies.sort()
    return {
        "path": path,
        "count": len(latencies),
        "p99_ms": latencies[min(len(latencies) - 1, len(latencies) * 99 // 100)],
    }


def serve(servers: dict[int, socket.socket], callers: Facts, stop: threading.Event, end: float) -> None:
    """Accept connections until all expected callers have connected and `stop` is set, or until `end`."""
    ports = {server: port for port, server in servers.items()}
    names = {
        (port, address): name for port in servers for name, known in callers[str(port)].items() for address in known
    }
    missing = {(port, name) for port in servers for name in callers[str(port)]}
    while time.monotonic() < end and (missing or not stop.is_set()):
        for server in select.select(list(ports), [], [], 0.05)[0]:
            connection, (address, _) = server.accept()
            port = ports[server]
            if greeted(connection):
                missing.discard((port, names.get((port, address))))
    for server in ports:
        server.close()


def greeted(connection: socket.socket) -> bool:
    """Check whether the caller is another node's probe, and close the connection."""
    with connection:
        connection.settimeout(0.3)
        try:
            return connection.recv(len(GREETING)) == GREETING
        except OSError:
            return False


def reason(error: OSError) -> str:
    """Classify a connection error as `timeout`, `refused`, or `no route`, or return the system's message."""
    if error.errno in (None, errno.ETIMEDOUT):  # Python 3.9 raises socket.timeout, which has no errno
        return "timeout"
    if error.errno == errno.ECONNREFUSED:
        return "refused"
    if error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
        return "no route"
    return error.strerror or str(error)


def dial(address: str, port: int, seconds: float, *, opened: bool = False, coming_up: bool = False) -> str:
    """Return why a connection fails, or "" if it succeeds. A refusal is retried, as the listener may be starting.

    If the port's real service is starting (`coming_up`), a refusal counts as success because the host was reached.
    """
    end = time.monotonic() + seconds
    while True:
        try:
            with socket.create_connection(
                (address, port), timeout=min(CONNECT_TIMEOUT, max(end - time.monotonic(), 0.1))
            ) as connection:
                if opened:
                    connection.sendall(GREETING)
        except OSError as error:
            failure = reason(error)
        else:
            return ""
        if failure == "refused" and coming_up:
            return ""
        if failure == "timeout" or time.monotonic() + 0.1 > end:
            return failure
        time.sleep(0.1)


def check_ports(listen: Facts, dials: list[Facts], seconds: float) -> Facts:
    """Open this node's ports, and connect to those of the other nodes."""
    servers: dict[int, socket.socket] = {}
    busy: dict[int, str] = {}
    for port in map(int, listen):
        try:
            servers[port] = socket.create_server(("", port), backlog=64)
        except OSError as error:
            busy[port] = os.strerror(error.errno or 0)

    def attempt(target: Facts) -> Facts:
        options = {name: target.pop(name, False) for name in ("opened", "coming_up")}
        return {**target, "error": dial(target["address"], target["port"], seconds, **options)}

    stop = threading.Event()
    end = time.monotonic() + seconds + 2  # keep listening for nodes that started later
    with ThreadPoolExecutor(1 + len(dials)) as pool:
        pool.submit(serve, servers, listen, stop, end)
        results = list(pool.map(attempt, dials))
        stop.set()
    return {"dials": results, "busy": busy}


def arp(interface: str, address: str, seconds: float) -> list[str]:
    """List the MAC addresses that claim an IPv4 address. This is an RFC 5227 probe, so it changes no ARP cache."""
    mac = bytes.fromhex(Path(f"/sys/class/net/{interface}/address").read_text().strip().replace(":", ""))
    target = socket.inet_aton(address)
    request = struct.pack("!HHBBH6s4s6s4s", 1, 0x0800, 6, 4, 1, mac, b"\0" * 4, b"\0" * 6, target)
    frame = b"\xff" * 6 + mac + struct.pack("!H", ETH_ARP) + request
    macs = set()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_ARP)) as link:
        link.bind((interface, 0))
        for _ in range(3):
            link.send(frame)
            end = time.monotonic() + seconds / 3
            while select.select([link], [], [], max(end - time.monotonic(), 0))[0]:
                packet = link.recv(2048)
                # A neighbor claims the address with a reply, a probe, or an announcement.
                if packet[28:32] == target and packet[22:28] != mac:
                    macs.add(":".join(f"{byte:02x}" for byte in packet[22:28]))
    return sorted(macs)


def responds(address: str, port: int) -> str:
    """Return how an address outside the local network responds, or "" if it does not respond."""
    failure = dial(address, port, 1)
    if failure in ("", "refused"):
        return f"TCP port {port}"
    try:
        exit_code = subprocess.call(
            ["ping", "-c", "1", "-W", "1", address], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=3
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return "" if exit_code else "ping"


def probe_vip(interface: str, address: str, port: int) -> Facts:
    """Find out who responds at the VIP."""
    try:
        if interface:
            return {"address": address, "macs": arp(interface, address, 0.9)}
        return {"address": address, "answers": responds(address, port)}
    except (OSError, ValueError) as error:
        return {"address": address, "error": str(error)}


def measure(network: Facts, fsync: Facts | None, vip: Facts | None) -> Facts:
    """Take all measurements concurrently."""
    with ThreadPoolExecutor() as pool:
        disk = pool.submit(measure_fsync, **fsync) if fsync else None
        owner = pool.submit(probe_vip, **vip) if vip else None
        ports = check_ports(network["listen"], network["dial"], network["seconds"])
        return {**ports, "fsync": disk and disk.result(), "vip": owner and owner.result()}
