"""Read how Kubernetes runs on the control-plane node this runs on, whoever installed it, and print it as JSON.

The text of this file is sent to `python3 - ARGUMENT` on the node. So it uses the standard library of Python 3.9 alone;
it changes nothing and prints no private key. What is in force is read from the running processes: manifests may have
been changed since, and kubeadm's ConfigMaps say only what kubeadm would do next.
"""

from __future__ import annotations

import base64
import json
import os
import re
import ssl
import sys
from contextlib import closing, suppress
from datetime import datetime
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

Facts = dict[str, Any]

CONFIG = "/etc/kubernetes"
PKI = f"{CONFIG}/pki"
ADMIN = f"{CONFIG}/admin.conf"
COMPONENTS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet")
OTHER_TOOLS = {"k3s": "k3s", "rke2": "RKE2", "k0s": "k0s", "kubelite": "MicroK8s"}  # by the program that runs all
REQUEST_TIMEOUT = 10.0
LARGEST_ANSWER = 128 << 20  # bytes
LARGEST_TEXT = 1 << 20
# kubeadm copies these into its manifests from the shell that it runs in.
PROXIES = ("http_proxy", "https_proxy", "no_proxy")


def read_text(path: str | Path) -> str:
    """Return a file's text; empty if it cannot be read."""
    with suppress(OSError), Path(path).open(errors="replace") as file:
        return file.read(LARGEST_TEXT)
    return ""


def processes() -> dict[str, list[Facts]]:
    """Find the programs of Kubernetes that run in the machine's own network; Pods may run some for themselves."""
    found: dict[str, list[Facts]] = {}
    own = Path("/proc/self/ns/net").stat().st_ino
    for folder in Path("/proc").glob("[0-9]*"):
        arguments = read_text(folder / "cmdline").rstrip("\0").split("\0")
        name = Path(arguments[0].split(" ")[0]).name
        if name not in COMPONENTS and name not in OTHER_TOOLS:
            continue
        with suppress(OSError):  # it may be gone
            if (folder / "ns/net").stat().st_ino == own:
                found.setdefault(name, []).append(process(folder, with_values(arguments[1:])))
    return found


def with_values(arguments: list[str]) -> list[str]:
    """Join each flag with its value, which may be an argument of its own."""
    found: list[str] = []
    for argument in arguments:
        if found and not argument.startswith("-") and "=" not in found[-1]:
            found[-1] += f"={argument}"
        else:
            found.append(argument)
    return found


def process(folder: Path, arguments: list[str]) -> Facts:
    environment = dict(each.split("=", 1) for each in read_text(folder / "environ").split("\0") if "=" in each)
    return {
        "pid": int(folder.name),
        "arguments": arguments,
        # Only settings of etcd, which takes each of its flags from there as well.
        "settings": {
            name: value for name, value in environment.items() if name.startswith("ETCD_") and "PASSWORD" not in name
        },
        "proxies": sorted(name for name in environment if name.lower() in PROXIES),
        "pod": "kubepods" in read_text(folder / "cgroup"),
    }


def flag(arguments: list[str], name: str) -> str:
    """Return a flag's value; empty without it."""
    return next((each.split("=", 1)[1] for each in arguments if re.match(f"--?{name}=", each)), "")


def embedded(name: str) -> str:
    """Return what admin.conf embeds, as PEM."""
    found = re.search(rf"^\s*{name}-data:\s*(\S+)", read_text(ADMIN), re.MULTILINE)
    return base64.b64decode(found.group(1)).decode() if found else ""


class Api:
    """This node's own API server, asked as the administrator."""

    def __init__(self, arguments: list[str]) -> None:
        self.address = flag(arguments, "advertise-address")
        self.port = int(flag(arguments, "secure-port") or 6443)
        self.context = ssl.create_default_context(cafile=f"{PKI}/ca.crt")
        file = os.memfd_create("pem")  # the key is on no other disk than before
        os.write(file, f"{embedded('client-certificate')}\n{embedded('client-key')}".encode())
        try:
            self.context.load_cert_chain(f"/proc/self/fd/{file}", password=lambda: b"-")
        finally:
            os.close(file)

    def get(self, path: str) -> Facts:
        """Read an object or a list; empty if there is none."""
        with closing(HTTPSConnection(self.address, self.port, timeout=REQUEST_TIMEOUT, context=self.context)) as server:
            server.request("GET", path, headers={"Accept": "application/json"})
            answer = server.getresponse()
            body = answer.read(LARGEST_ANSWER)
        if answer.status == 404:
            return {}
        if answer.status != 200:
            raise ValueError(f"HTTP {answer.status}")
        found: Facts = json.loads(body)
        return found


def node(found: Facts) -> Facts:
    """Return what matters of a Node."""
    labels, status = found["metadata"].get("labels", {}), found["status"]
    return {
        "name": found["metadata"]["name"],
        "addresses": [each["address"] for each in status.get("addresses", []) if each["type"] == "InternalIP"],
        "control_plane": any(f"node-role.kubernetes.io/{name}" in labels for name in ("control-plane", "master")),
        "system": status["nodeInfo"]["operatingSystem"],
    }


def cluster(api: Api) -> Facts:
    """Read the Nodes, and the ConfigMaps by which kubeadm and kube-proxy go."""
    maps = {
        name: api.get(f"/api/v1/namespaces/kube-system/configmaps/{name}").get("data", {})
        for name in ("kubeadm-config", "kube-proxy")
    }
    services = (api.get(f"/api/v1/namespaces/kube-system/services/{name}") for name in ("kube-dns", "coredns"))
    dns, nodes = next(filter(None, services), None), api.get("/api/v1/nodes")["items"]
    return {
        "nodes": [node(each) for each in nodes],
        "kubeadm": maps["kubeadm-config"].get("ClusterConfiguration", ""),
        "kube_proxy": maps["kube-proxy"].get("config.conf", ""),
        "dns": dns["spec"].get("clusterIP", "") if dns else "",
        "managers": managers(api, nodes),
    }


def managers(api: Api, nodes: list[Facts]) -> list[str]:
    """Find what drains, restarts, replaces or upgrades nodes, by the names that its own manual gives."""
    asked = {"daemonsets": "kured", "deployments": "system-upgrade-controller"}
    paths = {name: f"/apis/apps/v1/{kind}?fieldSelector=metadata.name={name}" for kind, name in asked.items()}
    owned = any("cluster.x-k8s.io/machine" in each["metadata"].get("annotations", {}) for each in nodes)
    return [name for name, path in paths.items() if api.get(path)["items"]] + (["Cluster API"] if owned else [])


def renewers() -> list[str]:
    """List units, jobs and scripts that have kubeadm renew certificates."""
    folders = ("/etc/systemd/system", "/etc/cron.d", "/etc/cron.daily", "/etc/cron.weekly", "/etc/cron.monthly")
    files = [path for folder in (*folders, "/usr/local/bin", "/var/spool/cron/crontabs") for path in entries(folder)]
    small = (path for path in [*files, Path("/etc/crontab")] if path.is_file() and path.stat().st_size < LARGEST_TEXT)
    return [str(path) for path in small if re.search(r"kubeadm\s+certs\s+renew", read_text(path))]


def entries(folder: str) -> list[Path]:
    with suppress(OSError):
        return sorted(Path(folder).iterdir())
    return []


def config_map(api: Api, name: str, key: str) -> Facts:
    """Read a document from one of kubeadm's ConfigMaps, and when the ConfigMap last changed."""
    config = api.get(f"/api/v1/namespaces/kube-system/configmaps/{name}")
    times = [entry["time"] for entry in config.get("metadata", {}).get("managedFields", []) if "time" in entry]
    modified = datetime.strptime(max(times), "%Y-%m-%dT%H:%M:%S%z").timestamp() if times else 0.0
    return {"text": config.get("data", {}).get(key, ""), "modified": modified}


def seen_by(process: Facts, path: str) -> str:
    """Return the text of a file as a process sees it, which may have it from another place of the machine."""
    return read_text(f"/proc/{process['pid']}/root{path}") if path else ""


def main(whole: bool) -> Facts:
    """Read this machine, and with `whole` what the API says of the cluster."""
    found = processes()
    servers, kubelets = found.get("kube-apiserver", []), found.get("kubelet", [])
    arguments = servers[0]["arguments"] if servers else []
    stacked = Path(CONFIG, "manifests/etcd.yaml").exists()  # any other etcd has its CA elsewhere
    authorities = ("ca", "front-proxy-ca", *(("etcd/ca",) if stacked else ()))
    facts: Facts = {
        "tool": next((name for program, name in OTHER_TOOLS.items() if program in found), ""),
        "installed_by_cpkit": Path("/etc/cpkit/cluster.json").exists(),
        "host_etcd": Path("/etc/etcd.env").exists(),
        "pki": os.path.realpath(PKI),
        "processes": {name: found.get(name, []) for name in COMPONENTS},
        "kubelet": read_text(flag(kubelets[0]["arguments"], "config")) if kubelets else "",
        "endpoint": (re.findall(r"^\s*server:\s*(\S+)", read_text(ADMIN), re.MULTILINE) or [""])[0],
        "authority": read_text(f"{PKI}/ca.crt"),
        "certificate": read_text(f"{PKI}/apiserver.crt"),
        "missing_keys": [path for path in (f"{PKI}/{ca}.key" for ca in authorities) if not Path(path).exists()],
        "renewers": renewers(),
        "audit_policy": seen_by(servers[0], flag(arguments, "audit-policy-file")) if servers else "",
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


if __name__ == "__main__":
    os.environ["PATH"] += ":/usr/local/bin:/usr/sbin:/sbin"
    os.environ["LC_ALL"] = "C"
    print(json.dumps(main(**json.loads(sys.argv[1]))), flush=True)  # noqa: T201
