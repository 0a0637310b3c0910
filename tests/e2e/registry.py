"""A registry with TLS and a password on a lab host, using Debian's build of CNCF Distribution."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

import bcrypt

from cpkit.inventory.load import load_inventory
from cpkit.ssh import connect
from tests.e2e.cluster import wait_until
from tests.e2e.lab import Lab

USER, PASSWORD = "nodes", "s3cret {{ $word"
CTR = "/opt/cpkit/containerd/current/ctr --namespace k8s.io"
HOME = "/srv/registry"


@dataclass(frozen=True)
class Registry:
    lab: Lab
    host: str
    ca: str

    def push(self, source: str, name: str, node: str = "cp1") -> str:
        """Push an image from a node, and return its new name, which no node has cached."""
        login = f"--local --tlscacert /run/registry.crt --user '{USER}:{PASSWORD}'"
        self.lab.on(node, f"echo '{self.ca}' >/run/registry.crt; {CTR} images push {login} {self.host}/{name} {source}")
        return f"{self.host}/{name}"


def start_registry(lab: Lab, folder: Path) -> Registry:
    subprocess.run(["apt-get", "update", "-qq"], capture_output=True, check=True)
    subprocess.run(["apt-get", "download", "docker-registry"], cwd=folder, capture_output=True, check=True)
    subprocess.run(["dpkg-deb", "--extract", *folder.glob("*.deb"), folder], check=True)
    address = lab.address("cp1")
    settings = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": f"{HOME}/data"}},
        "auth": {"htpasswd": {"realm": "lab", "path": f"{HOME}/users"}},
        "http": {"addr": ":5000", "tls": {"certificate": f"{HOME}/tls.crt", "key": f"{HOME}/tls.key"}},
    }
    files = {
        "registry": (folder / "usr/bin/docker-registry").read_bytes(),
        "settings.yml": json.dumps(settings).encode(),
        "users": f"{USER}:".encode() + bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4)),
    }
    with connect(load_inventory(lab.inventory).control_plane[0]) as connection:
        for name, content in files.items():
            words = ["install", "-D", "/dev/stdin", f"{HOME}/{name}"]
            assert not connection.run(words, stdin=content, sudo=True, timeout=120).rc
    names = f"-subj /CN=registry -addext subjectAltName=IP:{address}"
    lab.on("cp1", f"openssl req -x509 -nodes -days 2 {names} -keyout {HOME}/tls.key -out {HOME}/tls.crt")
    lab.on("cp1", f"systemd-run --unit=registry {HOME}/registry serve {HOME}/settings.yml")
    wait_until(lambda: "5000" in lab.on("cp1", "ss --listening --tcp --numeric"), 30)
    return Registry(lab, f"{address}:5000", lab.on("cp1", f"cat {HOME}/tls.crt"))
