"""Read how Kubernetes runs on a control-plane node that another tool installed.

The effective settings come from the running processes. Manifests may have been edited since they started, and
kubeadm's ConfigMaps show only what kubeadm would do next.
"""

from __future__ import annotations

import json
import os
import re
from datetime import datetime
from http.client import HTTPException
from pathlib import Path

from cpkit.layout.paths import CONFIG, ETCD_SETTINGS, MANIFESTS, PKI, UNITS
from cpkit.snapshot.agent.pki import embedded, tls_context
from cpkit.snapshot.agent.system import CLUSTER_MARKER, PROXIES, Facts, entries, find_processes, first_match, read_text
from cpkit.snapshot.agent.web import http_get

ADMIN = f"{CONFIG}/admin.conf"
COMPONENTS = (*UNITS["control_plane"], "kubelet")
DISTRIBUTIONS = {"k3s": "k3s", "rke2": "RKE2", "k0s": "k0s", "kubelite": "MicroK8s"}  # by their all-in-one binary
REQUEST_TIMEOUT = 10.0
LARGEST_TEXT = 1 << 20


def read(path: str | Path) -> str:
    return read_text(path, LARGEST_TEXT)


def with_values(arguments: list[str]) -> list[str]:
    """Rewrite `--flag value` as `--flag=value`."""
    joined: list[str] = []
    for argument in arguments:
        if joined and not argument.startswith("-") and "=" not in joined[-1]:
            joined[-1] += f"={argument}"
        else:
            joined.append(argument)
    return joined


def process(directory: Path, arguments: list[str]) -> Facts:
    environment = dict(entry.split("=", 1) for entry in read(directory / "environ").split("\0") if "=" in entry)
    return {
        "pid": int(directory.name),
        "arguments": with_values(arguments),
        # etcd also accepts each of its flags as an environment variable.
        "settings": {
            name: value for name, value in environment.items() if name.startswith("ETCD_") and "PASSWORD" not in name
        },
        "proxies": sorted(name for name in environment if name.lower() in PROXIES),
        "pod": "kubepods" in read(directory / "cgroup"),
    }


def flag(arguments: list[str], name: str) -> str:
    """Return a flag's value, or "" if it is not set."""
    return next((argument.split("=", 1)[1] for argument in arguments if re.match(f"--?{name}=", argument)), "")


class Api:
    """A client of this node's API server, with the admin credential."""

    def __init__(self, arguments: list[str]) -> None:
        self.address = flag(arguments, "advertise-address")
        self.port = int(flag(arguments, "secure-port") or 6443)
        self.context = tls_context(f"{PKI}/ca.crt", embedded(ADMIN))

    def get(self, path: str) -> Facts:
        """Read an object or a list. The result is empty if it does not exist."""
        headers = {"Accept": "application/json"}
        status, body, _ = http_get(self.port, path, self.context, headers, self.address, REQUEST_TIMEOUT)
        if status not in (200, 404):
            raise ValueError(f"HTTP {status}")
        return dict(json.loads(body)) if status == 200 else {}


def describe_node(node: Facts) -> Facts:
    labels, status = node["metadata"].get("labels", {}), node["status"]
    return {
        "name": node["metadata"]["name"],
        "addresses": [entry["address"] for entry in status.get("addresses", []) if entry["type"] == "InternalIP"],
        "control_plane": any(f"node-role.kubernetes.io/{name}" in labels for name in ("control-plane", "master")),
        "system": status["nodeInfo"]["operatingSystem"],
    }


def cluster(api: Api) -> Facts:
    """Read the Node objects, and the configuration of kubeadm and kube-proxy."""
    services = (api.get(f"/api/v1/namespaces/kube-system/services/{name}") for name in ("kube-dns", "coredns"))
    dns, nodes = next(filter(None, services), None), api.get("/api/v1/nodes")["items"]
    return {
        "nodes": [describe_node(node) for node in nodes],
        "kubeadm": config_map(api, "kubeadm-config", "ClusterConfiguration")["text"],
        "kube_proxy": config_map(api, "kube-proxy", "config.conf")["text"],
        "dns": dns["spec"].get("clusterIP", "") if dns else "",
        "managers": managers(api, nodes),
    }


def managers(api: Api, nodes: list[Facts]) -> list[str]:
    """Find controllers that drain, reboot, replace, or upgrade nodes, by their default names."""
    workloads = {"daemonsets": "kured", "deployments": "system-upgrade-controller"}
    paths = {name: f"/apis/apps/v1/{kind}?fieldSelector=metadata.name={name}" for kind, name in workloads.items()}
    owned = any("cluster.x-k8s.io/machine" in node["metadata"].get("annotations", {}) for node in nodes)
    return [name for name, path in paths.items() if api.get(path)["items"]] + (["Cluster API"] if owned else [])


def renewers() -> list[str]:
    """List the units, cron jobs, and scripts that run `kubeadm certs renew`."""
    cron = [f"/etc/cron.{suffix}" for suffix in ("d", "daily", "weekly", "monthly")]
    directories = ("/etc/systemd/system", *cron, "/usr/local/bin", "/var/spool/cron/crontabs")
    files = [Path(directory, name) for directory in directories for name in entries(directory)]
    small = (path for path in [*files, Path("/etc/crontab")] if path.is_file() and path.stat().st_size < LARGEST_TEXT)
    return [str(path) for path in small if re.search(r"kubeadm\s+certs\s+renew", read(path))]


def config_map(api: Api, name: str, key: str) -> Facts:
    """Read a document from a ConfigMap in kube-system, and when the ConfigMap last changed."""
    config = api.get(f"/api/v1/namespaces/kube-system/configmaps/{name}")
    times = [entry["time"] for entry in config.get("metadata", {}).get("managedFields", []) if "time" in entry]
    modified = datetime.strptime(max(times), "%Y-%m-%dT%H:%M:%S%z").timestamp() if times else 0.0
    return {"text": config.get("data", {}).get(key, ""), "modified": modified}


def read_installation(whole: bool) -> Facts:
    """Read this node. With `whole`, also read the cluster's nodes and settings from the API."""
    processes: dict[str, list[Facts]] = {name: [] for name in (*COMPONENTS, *DISTRIBUTIONS)}
    for name, directory, arguments in find_processes(processes):
        processes[name].append(process(directory, arguments))
    servers, kubelets = processes["kube-apiserver"], processes["kubelet"]
    arguments = servers[0]["arguments"] if servers else []
    audit_policy = flag(arguments, "audit-policy-file")  # a path in the API server's container
    stacked = Path(MANIFESTS, "etcd.yaml").exists()  # any other etcd keeps its CA elsewhere
    authorities = ("ca", "front-proxy-ca", *(("etcd/ca",) if stacked else ()))
    facts: Facts = {
        "tool": next((name for binary, name in DISTRIBUTIONS.items() if processes[binary]), ""),
        "installed_by_cpkit": Path(CLUSTER_MARKER).exists(),
        "host_etcd": Path(ETCD_SETTINGS).exists(),
        "pki": os.path.realpath(PKI),
        "processes": {name: processes[name] for name in COMPONENTS},
        "kubelet": read(flag(kubelets[0]["arguments"], "config")) if kubelets else "",
        "endpoint": first_match(r"^\s*server:\s*(\S+)", read(ADMIN)),
        "authority": read(f"{PKI}/ca.crt"),
        "certificate": read(f"{PKI}/apiserver.crt"),
        "missing_keys": [path for path in (f"{PKI}/{ca}.key" for ca in authorities) if not Path(path).exists()],
        "renewers": renewers(),
        "audit_policy": read(f"/proc/{servers[0]['pid']}/root{audit_policy}") if audit_policy else "",
    }
    if servers and not facts["tool"]:
        try:
            api = Api(arguments)
            facts["version"] = re.findall(r"\d+\.\d+\.\d+", api.get("/version")["gitVersion"])[0]
            facts["cluster"] = cluster(api) if whole else None
            facts["config"] = {
                "cluster": config_map(api, "kubeadm-config", "ClusterConfiguration"),
                "kubelet": config_map(api, "kubelet-config", "kubelet"),
            }
        except (OSError, ValueError, LookupError, HTTPException) as error:
            facts["api_error"] = (getattr(error, "strerror", "") or str(error) or type(error).__name__)[:300]
    return facts
