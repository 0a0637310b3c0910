"""Read the facts that the preflight checks need, before a host becomes a node."""

from __future__ import annotations

import os
import platform
import re
import shutil
import socket
import sys
import time
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from cpkit.layout.paths import CONFIG, ETCD_SETTINGS, MANIFESTS, PKI, RIVALS
from cpkit.snapshot.agent.nftables import dropped_forwards
from cpkit.snapshot.agent.pki import certificate_fingerprint, embedded, first_fingerprint
from cpkit.snapshot.agent.pod_network import nameservers
from cpkit.snapshot.agent.system import (
    CLUSTER_MARKER,
    COMMAND_TIMEOUT,
    Facts,
    cluster_marker,
    disk,
    entries,
    first_match,
    in_parallel,
    interfaces,
    read_link,
    read_text,
    run,
    runtime,
    systemd_units,
)
from cpkit.snapshot.agent.web import check_issuers

KERNEL_MODULES = ("br_netfilter", "nf_tables", "overlay", "vxlan")
DISABLED = re.compile(r"^install \S*/(true|false)\b", re.MULTILINE)  # as the CIS Benchmark recommends for overlay
LEFTOVER_UNITS = ("etcd", "kube-apiserver", "kubelet", "haproxy", "keepalived", *RIVALS)
LISTENING = "0A"  # a socket's state in /proc/net/tcp
# Files that identify the tool that installed a node. Kubespray comes first because it uses kubeadm.
INSTALLERS = (
    (CLUSTER_MARKER, "cpkit"),
    (ETCD_SETTINGS, "kubespray"),
    (f"{CONFIG}/ssl", "kubespray"),
    ("/var/lib/kubelet/kubeadm-flags.env", "kubeadm"),
)
# The role that gathers node facts has the same list, and chooses the file that the kubelet gives to Pods.
RESOLVERS = (
    "/run/systemd/resolve/resolv.conf",
    "/etc/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
)


def read_preflight(
    role: str,
    data_dir: str,
    ports: list[int],
    endpoint: str,
    own_runtime: bool = True,
    issuers: Iterable[Sequence[str]] = (),
) -> Facts:
    began = time.time()
    balancer = role == "load_balancer"
    packages = ("haproxy", "keepalived") if balancer else () if own_runtime else ("containerd", "runc")
    release = read_text("/etc/os-release") or read_text("/usr/lib/os-release")
    paths = {"packages": "/usr"} if balancer else {"binaries": "/opt", "state": "/var/lib"}
    paths.update({"etcd": data_dir} if role == "control_plane" else {})
    systemd = run("systemctl", "--version") if Path("/run/systemd/system").is_dir() else ""
    marker, haproxy = cluster_marker(), read_text("/etc/haproxy/haproxy.cfg")
    properties = "LoadState,ActiveState,UnitFileState,FragmentPath"
    units = {
        name: {
            "name": unit["Id"],
            "active": unit.get("ActiveState") in ("active", "activating", "reloading"),
            "enabled": unit.get("UnitFileState") == "enabled",
            "path": unit.get("FragmentPath", ""),
        }
        for name, unit in systemd_units(properties, [f"{name}.service" for name in LEFTOVER_UNITS]).items()
        if unit.get("LoadState") == "loaded"
    }
    active = {name for name, unit in units.items() if unit["active"]}
    listening = listeners(ports)
    random_label = os.urandom(8).hex()
    names = {("wildcards", domain): f"{random_label}.{domain}." for domain in search_domains()}
    names["addresses", ""] = endpoint
    resolved, _ = in_parallel(
        {key: partial(socket.getaddrinfo, name, None) for key, name in names.items()}, COMMAND_TIMEOUT
    )
    return {
        "machine": platform.machine(),
        "hostname": socket.gethostname(),
        "machine_id": read_text("/etc/machine-id").strip(),
        "os": {key: value.strip("\"'") for key, value in re.findall(r"^(\w+)=(.*)$", release, re.MULTILINE)},
        "systemd": int(first_match(r"systemd (\d+)", systemd) or 0),
        "memory": memory(),
        "cpus": len(os.sched_getaffinity(0)),
        "interfaces": interfaces(),
        "disks": {name: disk(path) for name, path in paths.items()},
        "listeners": listening,
        "tools": [name for name in ("systemctl", "ip", "haproxy", "keepalived") if shutil.which(name)],
        "packages": {name: package(name) for name in packages},
        "etcd_data": entries(data_dir),
        "etcd_data_mounted": os.path.ismount(data_dir),
        "kubernetes": entries(CONFIG),
        "manifests": entries(MANIFESTS),
        "pod_networks": [name for name in entries("/etc/cni/net.d") if name.endswith((".conf", ".conflist", ".json"))],
        "authority": first_fingerprint(f"{PKI}/ca.crt"),
        "marker_name": marker["name"],
        "marker_node": marker["node"],
        "marker_id": marker["id"],
        "units": list(units.values()),
        "serves": served_cluster(active, {listener["process"] for listener in listening}),
        "balancing_managed": "cpkit" in haproxy,
        "balancing_in_use": bool(
            first_match(r"^(frontend|listen)\s", haproxy) or read_text("/etc/keepalived/keepalived.conf").strip()
        ),
        "swap": len(read_text("/proc/swaps").splitlines()) > 1,
        "unified_cgroups": Path("/sys/fs/cgroup/cgroup.controllers").is_file(),
        "containerd": first_match(r"(\d+\.\d+\.\d+)", run("containerd", "--version")),
        "runtime": runtime(),
        **unusable_modules(),
        "issuers": check_issuers(issuers) if role == "control_plane" else {},
        "loopback_dns": loopback_dns(),
        "wildcards": sorted(resolved.get("wildcards", ())),
        "dropped_forwards": [] if balancer else dropped_forwards(),
        "resolved": sorted({str(info[4][0]) for info in resolved.get("addresses", ())}),
        "clock": [began, time.time()],
    }


def served_cluster(active: set[str], listening: set[str]) -> Facts | None:
    """Identify the cluster that this host currently serves, from its active units and listening processes."""
    kubeconfigs = [path for path in (f"{CONFIG}/admin.conf", f"{CONFIG}/kubelet.conf") if Path(path).is_file()]
    tool = next((name for path, name in INSTALLERS if Path(path).exists()), "")
    program, config = "kubelet", kubeconfigs[0] if kubeconfigs else ""
    if rival := next((unit for unit in RIVALS if unit in active), ""):
        program, config = RIVALS[rival]
        tool = program
    else:
        # Static Pods outlive their kubelet, and a kubelet without a cluster is only waiting for kubeadm.
        components = {name for name in listening if name == "etcd" or name.startswith("kube")}
        components |= active if tool == "cpkit" else active & {"etcd", "kube-apiserver"}
        if "kubelet" in active and (kubeconfigs or entries(MANIFESTS)):
            components.add("kubelet")
        if not components:
            return None
        tool = tool or ", ".join(sorted(components))
    authority = embedded(config)["certificate-authority"].decode() if Path(config).is_file() else ""
    return {
        "tool": tool,
        "version": first_match(r"(v\d+\.\d+\.\d+\S*)", run(program, "--version")),
        "api": first_match(r"(?:server: |K3S_URL=)['\"]?(https://[^\s'\"]+)", read_text(config)),
        "authority": certificate_fingerprint(authority),
    }


def memory() -> int:
    """Return the bytes of memory that this host can use. In a container, that is its cgroup's limit."""
    paths = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
    limits = [int(limit) for path in paths if (limit := read_text(path).strip()).isdigit()]
    return min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *limits])


def package(name: str) -> str:
    """Return whether a package is installed, available, missing, or unknown."""
    if shutil.which(name):
        return "installed"
    if not shutil.which("apt-cache"):
        return "unknown"
    candidate = first_match(r"Candidate: (\S+)", run("apt-cache", "policy", name))
    return "missing" if candidate in ("", "(none)") else "available"


def unusable_modules() -> dict[str, list[str]]:
    """List the required kernel modules that are missing or blocked. In a container, this is unknown."""
    directory = Path("/lib/modules", platform.release())
    if not directory.is_dir():
        return {}
    commands = {name: run("modprobe", "--show-depends", name) for name in KERNEL_MODULES}
    loaded = {line.partition(" ")[0] for line in read_text("/proc/modules").splitlines()}
    sealed = read_text("/proc/sys/kernel/modules_disabled").strip() == "1"
    built_in = read_text(directory / "modules.builtin")  # these cannot be blocked
    loadable = [name for name in commands if commands[name] and f"/{name}.ko" not in built_in]
    return {
        "missing_modules": [name for name in commands if not commands[name]],
        "blocked_modules": [
            name for name in loadable if DISABLED.search(commands[name]) or (sealed and name not in loaded)
        ],
    }


def loopback_dns() -> str:
    """Return the loopback nameserver that Pods would get, or "" if some resolv.conf lists only other servers."""
    loopbacks = [loopback for servers, loopback in map(nameservers, RESOLVERS) if servers]
    return loopbacks[0][0] if loopbacks and all(loopbacks) else ""


def search_domains() -> set[str]:
    """Return the host's DNS search domains, which Pods inherit."""
    lines = re.findall(r"^search\s+(.+)", "\n".join(map(read_text, RESOLVERS)), re.MULTILINE)
    return {domain.strip(".") for line in lines for domain in line.split()} - {""}


def listeners(ports: Container[int]) -> list[Facts]:
    """Find the processes that listen on these ports."""
    sockets = {}
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for fields in map(str.split, read_text(table).splitlines()[1:]):
            address, port = fields[1].split(":")
            if fields[3] == LISTENING and int(port, 16) in ports:
                sockets[f"socket:[{fields[9]}]"] = {"address": socket_address(address), "port": int(port, 16)}
    pids = {}
    for directory in Path("/proc").glob("[0-9]*/fd") if sockets else ():
        with suppress(OSError):  # the process may have exited
            pids.update({read_link(link): int(link.parts[2]) for link in directory.iterdir()})
    return [{**listener, **process(pids.get(name, 0))} for name, listener in sockets.items()]


def socket_address(packed: str) -> str:
    """Decode the kernel's hexadecimal form of an IP address."""
    words = [bytes.fromhex(packed[i : i + 8])[::-1] for i in range(0, len(packed), 8)]
    raw = b"".join(words) if sys.byteorder == "little" else bytes.fromhex(packed)
    return socket.inet_ntop(socket.AF_INET if len(raw) == 4 else socket.AF_INET6, raw)


def process(pid: int) -> Facts:
    return {
        "pid": pid,
        "process": read_text(f"/proc/{pid}/comm").strip(),
        "executable": read_link(f"/proc/{pid}/exe"),
        "unit": first_match(r"/([^/\n]+\.service)", read_text(f"/proc/{pid}/cgroup")),
        "command": read_text(f"/proc/{pid}/cmdline").replace("\0", " ").strip()[:120],
    }
