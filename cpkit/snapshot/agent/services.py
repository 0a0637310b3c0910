"""Read the state, versions, and flags of components, whether they run as systemd services or as static Pods."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

from cpkit.layout.paths import (
    CONFIG,
    ENCRYPTION,
    ETCD_SETTINGS,
    GUARD_UNIT,
    KUBELET_CONFIG,
    KUBELET_PKI,
    KUBELET_UNITS,
    OPT,
    POLICY_UNIT,
    RELAY_UNIT,
    STATE,
    UNITS,
)
from cpkit.snapshot.agent.pki import HOST_PATHS, etcd_files
from cpkit.snapshot.agent.system import (
    LOOPBACK,
    Facts,
    find_processes,
    first_match,
    read_link,
    read_text,
    run,
    sha256,
    shared,
    systemd_units,
)

API = 6443  # reports use this number for the API server's port even if kubeadm chose another
CONTROLLERS = {"kube-controller-manager": 10257, "kube-scheduler": 10259}
VERSIONED = {*UNITS["control_plane"], "kubelet", "kube-proxy"}  # the inventory sets their versions
NODE_FLAGS = {"advertise-address", "bind-address", "etcd-certfile", "etcd-keyfile"}  # may differ between nodes
BEFORE_CHANGE = f"{STATE}/before-change"  # the rollout role keeps replaced files here until the node is healthy
EMULATED = r"[\s\0]--emulated-version=(?:kube=)?(\d+\.\d+)"
NO_SIGNER = r"[\s\0]--controllers=\S*-(?:csrsigning|certificatesigningrequest-signing-controller)\b"
LOG_TAIL = 1 << 18  # characters that are searched at the end of a log


def unit_file(name: str) -> str:
    return f"/etc/systemd/system/{name}.service"


class Services:
    """A node whose components run as systemd services."""

    controller_credential = ""  # the extension of the controllers' client credentials; "" for a .crt and .key
    certificates: tuple[str, ...] = ()  # in addition to those in PKI
    kubelet_units: tuple[str, ...] = KUBELET_UNITS
    kubelet_config = KUBELET_CONFIG

    def __init__(self, role: str, _address: str) -> None:
        self.role = role
        self.api = LOOPBACK, API  # an address in the API server's certificate, and its port
        self.states = shared(self._read_states)

    def service_names(self) -> list[str]:
        """List the systemd services that the node should run."""
        optional = [name for name in (POLICY_UNIT, RELAY_UNIT) if Path(unit_file(name)).exists()]
        return [*UNITS[self.role], *(self.kubelet_units if self.role != "load_balancer" else ()), *optional]

    def _read_states(self) -> Facts:
        properties = "LoadState,ActiveState,SubState,NRestarts,MainPID,ExecMainStartTimestampMonotonic"
        return {
            name: {
                "state": unit["ActiveState"],
                "sub": unit["SubState"],
                "loaded": unit["LoadState"],
                "restarts": int(unit.get("NRestarts") or 0),
                "pid": int(unit.get("MainPID") or 0),
                "started": int(unit.get("ExecMainStartTimestampMonotonic") or 0) / 1e6,
            }
            for name, unit in systemd_units(properties, [*self.service_names(), GUARD_UNIT]).items()
        }

    def is_active(self, name: str) -> bool:
        """Check a service as `systemctl is-active` does."""
        return self.states().get(name, {}).get("state") in ("active", "reloading")

    def units(self) -> Facts:
        """Read the state of each component."""
        return {name: state for name, state in self.states().items() if name != GUARD_UNIT}

    def port(self, default: int) -> int:
        """Return the port of the component that has this default port."""
        return self.api[1] if default == API else default

    def definition(self, name: str) -> str:
        """Return the file that defines how a component starts."""
        return unit_file(name)

    def component(self, name: str, pid: int) -> Facts:
        """Read a component's running version, the version of its next start, and the installed versions."""
        directory = f"{OPT}/{name}"
        # After an interrupted change, the next start uses the previous files.
        previous = read_link(f"{BEFORE_CHANGE}{directory}/current")
        return {
            "running": version_in(read_link(f"/proc/{pid}/exe")),
            "selected": version_in(f"{directory}/{previous}" if previous else os.path.realpath(f"{directory}/current")),
            "emulates": first_match(EMULATED, read_text(f"/proc/{pid}/cmdline")),
            "would_emulate": first_match(EMULATED, read_text(unit_file(name))),
            "before": version_in(os.path.realpath(f"{directory}/before")),
            "installed": sorted(filter(None, (version_in(str(path)) for path in Path(directory).glob(f"*/{name}")))),
        }

    def encryption(self) -> str:
        """Return the path of the API server's encryption configuration."""
        return ENCRYPTION

    def dns(self, default: str) -> str:
        """Return the address of the DNS server that Pods use."""
        return default

    def outdated(self) -> list[str]:
        """List the controllers that have not restarted since their certificate was renewed."""
        return []  # the certs.served check compares the certificates that they serve

    def etcd_log(self) -> str:
        """Return etcd's latest log messages, unless it is running."""
        if self.is_active("etcd"):
            return ""
        return run("journalctl", "--unit=etcd", "--output=cat", "--lines=300")  # one start logs about 100

    def moved(self) -> dict[str, str]:
        """Find certificates and keys outside kubeadm's paths."""
        return {}


class StaticPods(Services):
    """A node whose control plane runs as static Pods, as with kubeadm."""

    controller_credential = ".conf"
    certificates = (f"{KUBELET_PKI}/kubelet-client-current.pem", f"{KUBELET_PKI}/kubelet-server-current.pem")
    kubelet_units = ("kubelet",)

    def __init__(self, role: str, address: str) -> None:
        super().__init__(role, address)
        self.pids = shared(control_plane_pids)
        port = first_match(r"--secure-port\W+(\d+)", read_text(self.definition("kube-apiserver")))
        self.api = address, int(port or API)

    def is_service(self, _name: str) -> bool:
        """Check whether a control-plane component runs as a systemd service instead."""
        return False

    def service_names(self) -> list[str]:
        return [*filter(self.is_service, UNITS[self.role]), *self.kubelet_units]

    def units(self) -> Facts:
        pods = {
            name: self.pod(name, self.pids().get(name, 0)) for name in UNITS[self.role] if not self.is_service(name)
        }
        return {**pods, **super().units()}

    def pod(self, name: str, pid: int) -> Facts:
        """Read the state of a static Pod, in systemd's terms."""
        logs = pod_logs(name)
        return {
            "state": "active" if pid else "inactive",
            "sub": "running" if pid else "dead",
            "loaded": "loaded" if Path(self.definition(name)).exists() else "not-found",
            "restarts": int(logs[-1].stem) if logs else 0,
            "pid": pid,
            "started": started(pid),
        }

    def definition(self, name: str) -> str:
        """Return a static Pod's manifest, which a restore moves aside temporarily."""
        if self.is_service(name):
            return ETCD_SETTINGS
        paths = [f"{CONFIG}/{directory}/{name}.yaml" for directory in ("manifests", "held-by-cpkit")]
        return next((path for path in paths if Path(path).exists()), paths[0])

    def component(self, name: str, pid: int) -> Facts:
        """Read a component's version from its image tag."""
        version = first_match(rf"image:\s*\S*{name}\S*:v?(\d+\.\d+\.\d+)", read_text(self.definition(name)))
        return {"running": version if pid else "", "selected": version}

    def encryption(self) -> str:
        """Return the configuration in the API server's container, or an empty file if it uses none."""
        pid = self.pids().get("kube-apiserver", 0)
        path = first_match(r"\0--encryption-provider-config[=\0]([^\0]+)", read_text(f"/proc/{pid}/cmdline"))
        return f"/proc/{pid}/root{path}" if path else os.devnull if pid else ENCRYPTION

    def dns(self, default: str) -> str:
        return first_match(r"^clusterDNS:\s+- ['\"]?([\d.]+)", read_text(self.kubelet_config)) or default

    def outdated(self) -> list[str]:
        """List the controllers that started before their kubeconfig was renewed. They read it only once."""
        booted, pids = time.time() - time.monotonic(), self.pids()
        starts = {name: booted + started(pids[name]) for name in CONTROLLERS if name in pids}
        return [name for name, start in starts.items() if Path(f"{CONFIG}/{name[5:]}.conf").stat().st_mtime > start]

    def etcd_log(self) -> str:
        if self.is_service("etcd"):
            return super().etcd_log()
        return "".join(read_text(path)[-LOG_TAIL:] for path in pod_logs("etcd"))

    def moved(self) -> dict[str, str]:
        return etcd_files(read_text(ETCD_SETTINGS) + "\n" + read_text(self.definition("kube-apiserver")))


class Kubespray(StaticPods):
    """A node of a Kubespray cluster, where etcd is a systemd service by default."""

    kubelet_config = f"{CONFIG}/kubelet-config.yaml"

    def is_service(self, name: str) -> bool:
        return name == "etcd" and Path(ETCD_SETTINGS).exists()


READERS = {reader.__name__: reader for reader in (Services, StaticPods, Kubespray)}  # by Layout.reader


def control_plane_pids() -> dict[str, int]:
    """Find the control-plane processes by name. A second etcd, such as one for Events, is ignored."""
    return {
        name: int(directory.name)
        for name, directory, arguments in find_processes(UNITS["control_plane"])
        if name != "etcd" or ":2379" in " ".join(arguments)
    }


def started(pid: int) -> float:
    """Return when a process started, in seconds since boot, or 0 if there is no such process."""
    fields = read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()
    return int(fields[19]) / os.sysconf("SC_CLK_TCK") if fields else 0.0


def pod_logs(name: str) -> list[Path]:
    """List the logs of a static Pod's containers, oldest first. A log is named after its restart count."""
    logs = Path("/var/log/pods").glob(f"kube-system_{name}-*/{name}/*.log")
    return sorted(logs, key=lambda path: (path.stat().st_mtime, int(path.stem)))


def read_services(node: Services, member: bool) -> Facts:
    """Read units, versions, and kube-apiserver's flags."""
    units = {name: unit for name, unit in node.units().items() if member or name != "etcd"}
    if not units:
        raise OSError("systemctl is not responding")
    api_server = units.get("kube-apiserver", {}).get("pid", 0)
    return {
        "units": units,
        "components": {name: node.component(name, unit["pid"]) for name, unit in units.items() if name in VERSIONED},
        "flags": flags(Path(f"/proc/{api_server}/cmdline").read_bytes()) if api_server else {},
        "missing_key": missing_signing_key(read_text(node.definition("kube-controller-manager"))),
    }


def version_in(path: str) -> str:
    """Return the version in a binary's path."""
    return first_match(r"/v?(\d+\.\d+\.\d+)(?:/|$)", path)


def missing_signing_key(definition: str) -> str:
    """Return the path of kube-controller-manager's signing key if that file is missing."""
    key = first_match(r"[\s\0]--cluster-signing-key-file=(\S+)", definition)
    key = HOST_PATHS.get(key, key)
    return key if key and not Path(key).exists() and not re.search(NO_SIGNER, definition) else ""


def flags(command_line: bytes) -> dict[str, str]:
    """Hash the values of a process's flags, except NODE_FLAGS. The order within a list does not matter.

    Repetitions of a flag get " again" appended to their name.
    """
    digests: dict[str, str] = {}
    for argument in command_line.decode("utf-8", "replace").split("\0")[1:]:
        name, _, value = argument.lstrip("-").partition("=")
        if name and name not in NODE_FLAGS:
            while name in digests:
                name += " again"
            digests[name] = sha256(",".join(sorted(value.split(","))).encode())[:16]
    return digests
