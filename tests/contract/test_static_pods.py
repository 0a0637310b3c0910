"""How the agent sees a control plane of static Pods."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from cpkit.snapshot.agent import services
from cpkit.snapshot.agent.health import read_health
from cpkit.snapshot.model import Report
from cpkit.snapshot.remote import run_agent
from cpkit.ssh import connect
from tests.contract.sshd import Sshd

MANIFEST = """\
spec:
  containers:
  - {{name: proxy, image: registry.example.org/proxy:v9.9.9}}
  - name: {name}
    image: {image}
"""


@pytest.mark.parametrize(
    ("name", "image", "version"),
    [
        ("kube-scheduler", "registry.k8s.io/kube-scheduler:v1.36.3", "1.36.3"),
        ("etcd", "mirror.example.org:5000/k8s/etcd:3.6.8-0", "3.6.8"),
        ("etcd", "mirror.example.org/etcd@sha256:0123", ""),
    ],
)
def test_a_version_is_that_of_the_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, image: str, version: str
) -> None:
    monkeypatch.setattr(services, "CONFIG", str(tmp_path))
    (tmp_path / "manifests").mkdir()
    (tmp_path / f"manifests/{name}.yaml").write_text(MANIFEST.format(name=name, image=image))
    pods = services.StaticPods("control_plane", "127.0.0.1")
    assert pods.component(name, 1) == {"running": version, "selected": version}
    assert pods.component(name, 0)["running"] == ""
    assert (pods.pod(name, 0)["state"], pods.pod(name, 0)["loaded"]) == ("inactive", "loaded")
    assert pods.pod("kube-apiserver", 0)["loaded"] == "not-found"


def test_an_api_server_is_asked_on_its_own_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "CONFIG", str(tmp_path))
    assert services.StaticPods("control_plane", "192.0.2.1").api == ("192.0.2.1", 6443)
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests/kube-apiserver.yaml").write_text("    - --secure-port=7443\n")
    reader = services.StaticPods("control_plane", "192.0.2.1")
    assert (reader.port(services.API), reader.port(2380)) == (7443, 2380)


@contextmanager
def process(*command: str) -> Iterator[int]:
    """A process that is called like a component."""
    running = subprocess.Popen(command, executable="/bin/sleep")
    try:
        yield running.pid
    finally:
        running.send_signal(signal.SIGKILL)
        running.wait()


def test_a_component_is_found_by_its_name_with_the_time_of_its_start() -> None:
    with process("/usr/local/bin/kube-scheduler", "60") as pid:
        assert services.control_plane_pids()["kube-scheduler"] == pid
        assert 0 <= float(Path("/proc/uptime").read_text().split()[0]) - services.started(pid) < 30
    assert services.control_plane_pids().get("kube-scheduler") != pid


def test_facts_are_read_from_any_machine(server: Sshd) -> None:
    arguments = {"role": "control_plane", "peers": {}, "data_dir": "/", "address": "127.0.0.1", "seconds": 2}
    arguments |= {"dns": ["127.0.0.1", "kubernetes"], "endpoint": ["127.0.0.1", 1], "reader": "StaticPods"}
    with connect(server.node()) as connection:
        report = run_agent(connection, partial(read_health, **arguments), Report, timeout=30)
    assert {"etcd", "kube-apiserver", "kube-scheduler"} <= report.host.units.keys()
