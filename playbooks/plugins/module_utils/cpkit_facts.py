"""Gather the facts that roles read as `host_facts`. The documentation of the cpkit_lock module describes them."""

from __future__ import annotations

import hashlib
import os
import pwd
import re
import shutil
import stat
from glob import glob
from pathlib import Path

from ansible.module_utils.cpkit_files import Checksums
from ansible.module_utils.cpkit_units import UNITS, UnitFailed, is_settled, systemctl, wait_until_ready

UNIFIED = Path("/sys/fs/cgroup/cgroup.controllers")
# The snapshot agent has the same list. /etc/resolv.conf may point to a local resolver on the loopback address, which
# Pods cannot reach. That resolver's own file lists the upstream servers.
RESOLVERS = (
    "/run/systemd/resolve/resolv.conf",
    "/etc/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
)
SERVER = re.compile(r"^nameserver\s+(\S+)", re.MULTILINE)
BINARIES = Path("/opt/cpkit")
KUBELET, RUNTIME = BINARIES / "kubelet/current", BINARIES / "containerd/current"
AUTHORITY = "/etc/kubernetes/pki/ca.crt"
KUBELET_CERTIFICATE = Path("/etc/kubernetes/pki/kubelet.crt")
API_SERVER = UNITS / "kube-apiserver.service"
PROGRAMS = ("containerd", "runc", "nft", "iptables", "ptp", "haproxy", "keepalived", "curl", "openssl")
PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/usr/lib/cni"
REGISTRIES, LOGINS = Path("/etc/containerd/certs.d"), Path("/etc/cpkit/registry-logins.json")
LARGEST_FILE = 1 << 20  # bytes; larger files are not hashed


def gather(
    paths: list[str], etcd_data_dir: str, inspect_paths: list[str], inspect_units: dict[str, str]
) -> dict[str, object]:
    checksums = Checksums(BINARIES)
    inspected = [path for pattern in inspect_paths for path in glob(pattern) or [pattern]]  # noqa: PTH207
    states = {path: path_state(Path(path), checksums) for path in inspected}
    return {
        "files": {path: Path(path).read_text(errors="replace") for path in paths if Path(path).is_file()},
        # This is etcd's own criterion. A start that etcd refused leaves everything behind except the write-ahead log.
        "started": any((Path(etcd_data_dir) / "member" / "wal").glob("*.wal")),
        "established": API_SERVER.is_file(),
        "without_kubelet": API_SERVER.is_file() and not (KUBELET.is_symlink() or KUBELET_CERTIFICATE.is_file()),
        "unified_cgroups": UNIFIED.is_file(),
        "kubelet": str(KUBELET.readlink()) if KUBELET.is_symlink() else "",
        "runs_pods": (UNITS / "kubelet.service").is_file(),
        "own_runtime": RUNTIME.is_symlink(),
        "programs": [name for name in PROGRAMS if shutil.which(name, path=PATH)],
        "own_units": sorted(path.stem for path in UNITS.glob("cpkit-*.service")),
        "registry_files": registry_files(),
        "machine": os.uname().machine,
        "no_proxy": no_proxy(),
        "resolv_conf": resolv_conf(),
        "metrics_certificate": Path("/etc/haproxy/metrics.pem").exists(),
        "etcd_user": etcd_user(),
        # Ansible rejects a result with a file name that is not valid UTF-8.
        "path_states": {path: state for path, state in states.items() if (path + state).isascii()},
        "settled_units": {unit: url for unit, url in inspect_units.items() if is_settled(unit) and is_ready(unit, url)},
    }


def path_state(path: Path, checksums: Checksums) -> str:
    """Describe a path in one line, which cpkit/host_state.py compares with what a role wants."""
    if not os.path.lexists(path):
        return "absent"
    try:
        if path.is_symlink():
            return f"link {path.readlink()}"
        status = path.stat()
        owner = pwd.getpwuid(status.st_uid)
        content = "directory" if path.is_dir() else checksums.recorded(path) or "unknown"
        if path.is_file() and status.st_size <= LARGEST_FILE:
            content = hashlib.sha256(path.read_bytes()).hexdigest()
    except (OSError, KeyError):
        return "unknown"
    group = "" if status.st_gid == owner.pw_gid else status.st_gid
    return f"{content} {stat.S_IMODE(status.st_mode):04o} {owner.pw_name}:{group}"


def is_ready(unit: str, url: str) -> bool:
    """Whether a unit's readiness URL, if it has one, returns 200 on the first try."""
    try:
        if url:
            wait_until_ready(unit, url, AUTHORITY if url.startswith("https:") else "", timeout=0.1)
    except (UnitFailed, OSError):
        return False
    return True


def etcd_user() -> dict[str, str]:
    try:
        user = pwd.getpwnam("etcd")
    except KeyError:
        return {}
    return {"home": user.pw_dir, "shell": user.pw_shell}


def resolv_conf() -> str:
    """Choose the first file that lists DNS servers, none of which is on the loopback address."""
    existing = [path for path in RESOLVERS if Path(path).is_file()]
    for path in existing:
        servers = SERVER.findall(Path(path).read_text(errors="replace"))
        if servers and not any(server.startswith(("127.", "::1")) for server in servers):
            return path
    return existing[0] if existing else "/etc/resolv.conf"


def registry_files() -> list[str]:
    """List the registry files that cpkit installed. Users may keep their own in the same directories."""
    files = [path for path in REGISTRIES.glob("*/*") if path.is_file()]
    ours = [path for path in files if path.read_bytes().startswith(b"# Installed by cpkit")]
    return sorted(map(str, ours + ([LOGINS] if LOGINS.exists() else [])))


def no_proxy() -> str | None:
    """Read NO_PROXY from the environment that systemd gives every service. systemd quotes some values as `$'...'`."""
    pairs = (line.partition("=") for line in systemctl("show-environment", check=False).splitlines())
    environment = {name.upper(): value.lstrip("$").strip("'") for name, _, value in pairs}
    return environment.get("NO_PROXY", "") if {"HTTP_PROXY", "HTTPS_PROXY"} & environment.keys() else None
