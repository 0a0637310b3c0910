"""A node's files in a directory, written by the real kubeadm."""

import json
import os
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from cpkit.binaries.cache import KUBERNETES, Cache, Target, host_arch
from cpkit.inventory.cluster import Node, SshTarget
from cpkit.snapshot import drift, manifests
from cpkit.ssh import Completed
from cpkit.versions import version_table

VERSION = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
RELEASE = version_table().minors[version_table().default]


def kubeadm_binary() -> Path:
    entry = Cache.default().lookup(Target(KUBERNETES, RELEASE.kubernetes, host_arch()))
    if not entry:
        pytest.fail("kubeadm is not in the cache; fetch it first: cpkit artifacts fetch")
    return entry.directory / "kubeadm"


@dataclass
class KubeadmNode:
    """A stand-in for a connection to the node. It runs commands locally, with kubeadm on the PATH."""

    root: Path
    kubeadm: Path
    role: Any = "control_plane"
    cluster: dict[str, Any] = field(default_factory=dict)
    kubelet: dict[str, Any] = field(default_factory=dict)
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def node(self) -> Node:
        return Node("cp1", "192.0.2.11", self.role, SshTarget("127.0.0.1"))

    def run(self, argv, *, stdin=b"", **_) -> Completed:
        environment = {"PATH": f"{self.kubeadm.parent}:{os.environ['PATH']}", "TMPDIR": str(self.root / "tmp")}
        done = subprocess.run(argv, input=stdin, env=environment | self.environment, capture_output=True, check=False)
        return Completed(done.returncode, done.stdout, done.stderr)

    def use(self, monkeypatch: pytest.MonkeyPatch) -> None:
        for directory in ("files", "held", "pki", "tmp", "etcd", "patches"):
            (self.root / directory).mkdir()
        (self.root / "pki/ca.key").touch()
        for module in (drift, manifests):
            monkeypatch.setattr(module, "MANIFESTS", str(self.root / "files"))
        monkeypatch.setattr(manifests, "HELD_MANIFESTS", str(self.root / "held"))
        monkeypatch.setattr(drift, "KUBELET_CONFIG", str(self.file("config.yaml")))
        monkeypatch.setattr(drift, "INSTANCE_CONFIG", str(self.file("instance-config.yaml")))

    def file(self, name: str) -> Path:
        return self.root / "files" / name

    def config(self, modified: float = 0.0) -> drift.KubeadmConfig:
        cluster = {
            **VERSION,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": f"v{RELEASE.kubernetes}",
            "certificatesDir": str(self.root / "pki"),
            "etcd": {"local": {"dataDir": str(self.root / "etcd")}},
            **self.cluster,
        }
        kubelet = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", **self.kubelet}
        kubelet["authentication"] = {"x509": {"clientCAFile": str(self.root / "pki/ca.crt")}}
        return drift.KubeadmConfig(*(drift.ConfigMap(json.dumps(text), modified) for text in (cluster, kubelet)))

    def install(self, **options: Any) -> None:
        """Write the node's files with kubeadm."""
        init = {
            **VERSION,
            "kind": "InitConfiguration",
            "nodeRegistration": {"name": "cp1", "criSocket": "unix:///run/crio/crio.sock"},
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.11", "bindPort": 7443},
            **options,
        }
        config, file = self.config(), self.root / "kubeadm.yaml"
        file.write_text("\n---\n".join([json.dumps(init), config.cluster.text, config.kubelet.text]))
        environment = {"KUBEADM_INIT_DRYRUN_DIR": str(self.root / "files"), "PATH": os.environ["PATH"]}
        for phase in ("kubelet-start", *(["etcd local", "control-plane all"] if self.role == "control_plane" else [])):
            argv = [self.kubeadm, "init", "phase", *phase.split(), "--dry-run", f"--config={file}"]
            done = subprocess.run(argv, env=environment | self.environment, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr

    def edit(self, name: str, old: str, new: str) -> None:
        text = self.file(name).read_text()
        assert old in text
        self.file(name).write_text(text.replace(old, new, 1))
