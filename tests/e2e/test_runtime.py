"""Move a cluster from the system's containerd to cpkit's, and configure registries. The tests run in order."""

import json
from pathlib import Path
from typing import Any

import pytest

from cpkit.binaries.cache import Cache
from cpkit.errors import Exit
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, bootstrap, wait_until
from tests.e2e.journal import Role, changed_hosts, events_of
from tests.e2e.lab import TIMEOUT, LabFactory, run_cpkit, set_variables
from tests.e2e.registry import CTR, PASSWORD, USER, Registry, start_registry

pytestmark = pytest.mark.long(minutes=11)

TABLE = version_table()
OWN = f"containerd://{TABLE.minors[TABLE.default].containerd}"
PAUSE = f"registry.k8s.io/pause:{TABLE.pause}"
DROP_IN = "/etc/containerd/conf.d/own.toml"
FILES = "sha256sum /etc/containerd/config.toml /etc/systemd/system/containerd.service.d/*; ls /etc/systemd/system"
HANDLER = """version = 3
[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.second]
  runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.second.options]
  BinaryName = "/opt/cpkit/runc/current/runc"
  Root = "/run/second"
  SystemdCgroup = CGROUPS
"""
# A mirror without TLS that serves the nodes' pause image as library/probe:1.
PLAIN_MIRROR = """
import http.server, json, os, pathlib, shutil, subprocess
root = pathlib.Path("/run/mirror/v2/library/probe")
shutil.rmtree("/run/mirror", ignore_errors=True)
(root / "manifests").mkdir(parents=True)
(root / "blobs").mkdir()
(archive,) = pathlib.Path("/opt/cpkit/pause").glob("*/pause.tar")
subprocess.run(["tar", "--extract", "--file", archive, "--directory", "/run/mirror"], check=True)
for blob in pathlib.Path("/run/mirror/blobs/sha256").iterdir():
    blob.rename(root / "blobs" / f"sha256:{blob.name}")
(image,) = json.loads(pathlib.Path("/run/mirror/index.json").read_text())["manifests"]
for name in (image["digest"], "1"):
    shutil.copy(root / "blobs" / image["digest"], root / "manifests" / name)
class Registry(http.server.SimpleHTTPRequestHandler):
    def guess_type(self, path):
        return image["mediaType"] if "/manifests/" in path else "application/octet-stream"
os.chdir("/run/mirror")
http.server.HTTPServer(("", 5080), Registry).serve_forever()
"""


def cpkit(cluster: Cluster, *words: str, code: int = Exit.OK) -> str:
    """Run a command and return everything that it printed."""
    done = cluster.lab.cpkit(*words, code=code)
    return done.stdout + done.stderr


def assert_refused(cluster: Cluster, *names: str) -> None:
    """Check that `reconfigure` is refused with an error that mentions these names."""
    error = cluster.lab.cpkit("reconfigure", "--yes", code=Exit.REFUSED).stderr.partition("Error: ")[2]
    assert all(name in error for name in names), error


def runtimes(cluster: Cluster) -> set[str]:
    return {*cluster.kubectl("get", "nodes", "-o", "jsonpath={..containerRuntimeVersion}").split()}


def run_pod(cluster: Cluster, name: str, image: str, policy: str, **spec: Any) -> None:
    overrides = f"--overrides={json.dumps({'spec': spec})}"
    cluster.kubectl("run", name, f"--image={image}", f"--image-pull-policy={policy}", overrides)
    code, _, _ = cluster.try_kubectl("wait", "pod", name, "--for=condition=Ready", "--timeout=55s")
    assert not code, cluster.kubectl("events", f"--for=pod/{name}")


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    lab = make_lab(nodes=1, balancers=0, workers=1, addons=False)
    set_variables(lab, containerd_provider="system")
    cluster = bootstrap(lab, tmp_path_factory.mktemp("kubeconfig"))
    assert run_cpkit("lab", "web", lab.name, timeout=TIMEOUT).returncode == Exit.OK
    return cluster


@pytest.fixture(scope="module")
def registry(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Registry:
    return start_registry(cluster.lab, tmp_path_factory.mktemp("registry"))


def test_the_systems_runtime_is_kept_and_reported_as_old(cluster: Cluster) -> None:
    assert runtimes(cluster) == {"containerd://1.6.20"}
    assert ("runtime.version", "wk1") in cluster.wait_until_healthy().problems("warn")
    assert any("1.6.20" in remark for remark in cluster.lab.json("upgrade", "plan")["remarks"])


def test_dockers_containerd_is_not_replaced(cluster: Cluster) -> None:
    set_variables(cluster.lab, containerd_provider="cpkit")
    before = cluster.on_each(FILES, ["cp1", "wk1"])
    cluster.lab.on("wk1", "touch /run/docker.pid")
    try:
        assert_refused(cluster, "wk1", "Docker")
    finally:
        cluster.lab.on("wk1", "rm /run/docker.pid")
    assert cluster.on_each(FILES, ["cp1", "wk1"]) == before


def test_a_runtime_that_does_not_start_is_rolled_back(cluster: Cluster) -> None:
    unusable = 'version = 3\n[plugins."io.containerd.cri.v1.runtime".containerd]\ndefault_runtime_name = "none"'
    cluster.lab.on("cp1", f"mkdir -p /etc/containerd/conf.d; echo '{unusable}' >{DROP_IN}")
    before, restarts = cluster.on_each(FILES, ["cp1", "wk1"]), cluster.restarts()
    try:
        cluster.lab.cpkit("reconfigure", "--yes", code=Exit.FAILED)
    finally:
        cluster.lab.on("cp1", f"rm {DROP_IN}")
    assert changed_hosts(events_of(cluster.lab.runs("reconfigure")[-1]), Role.rollout) == {"cp1"}
    assert cluster.on_each(FILES, ["cp1", "wk1"]) == before
    assert cluster.lab.on("cp1", "readlink /proc/$(pidof containerd)/exe") == "/usr/bin/containerd"
    cluster.wait_until_healthy()
    assert cluster.restarts() == restarts


def test_cpkits_runtime_takes_over_the_containers(cluster: Cluster) -> None:
    processes, restarts = cluster.lab.on("wk1", "pidof agnhost"), cluster.restarts()
    with cluster.requests_to_service("cp1") as requests:
        cpkit(cluster, "reconfigure", "--yes")
    assert (requests.failed, requests.answered > 0) == (0, True)
    wait_until(lambda: runtimes(cluster) == {OWN}, 30)
    assert (cluster.lab.on("wk1", "pidof agnhost"), cluster.restarts()) == (processes, restarts)
    assert ("runtime.version", "wk1") not in cluster.wait_until_healthy().problems("warn")


def test_existing_pods_can_be_entered_restarted_and_deleted(cluster: Cluster) -> None:
    first, second = cluster.pods()
    assert cluster.kubectl("exec", first, "--", "/agnhost", "dns-server-list")
    cluster.lab.on("wk1", "kill -9 $(pidof agnhost)")
    wait_until(lambda: all(pod.endswith(" 1") for pod in cluster.pods().values()), 60, lambda: str(cluster.pods()))
    cluster.kubectl("delete", "pod", second, "--timeout=50s")
    cluster.kubectl("rollout", "status", "deployment/web", "--timeout=50s")


def test_going_back_to_the_systems_runtime_is_refused(cluster: Cluster) -> None:
    set_variables(cluster.lab, containerd_provider="system")
    try:
        assert_refused(cluster, "containerd_provider")
    finally:
        set_variables(cluster.lab, containerd_provider="cpkit")


def test_an_untrusted_registry_and_wrong_credentials_are_refused(cluster: Cluster, registry: Registry) -> None:
    before = cluster.on_each(FILES, ["cp1", "wk1"])
    set_variables(cluster.lab, containerd_registry_logins={registry.host: {"username": USER, "password": "wrong"}})
    assert_refused(cluster, registry.host, "containerd_registry_cas")
    set_variables(cluster.lab, containerd_registry_cas={registry.host: registry.ca})
    assert_refused(cluster, registry.host, "containerd_registry_logins")
    assert cluster.on_each(FILES, ["cp1", "wk1"]) == before


def test_images_come_from_a_registry_mirrors_and_a_bundle(cluster: Cluster, registry: Registry, tmp_path: Path) -> None:
    lab = cluster.lab
    private, carried = registry.push(PAUSE, "library/private:1"), registry.push(PAUSE, f"carried:{lab.name}")
    cgroups = lab.on("wk1", "grep -o 'SystemdCgroup = .*' /etc/containerd/config.toml").split()[-1]
    lab.on("wk1", f"echo '{HANDLER.replace('CGROUPS', cgroups)}' >{DROP_IN}")
    password = "{% raw %}" + PASSWORD + "{% endraw %}"
    set_variables(lab, containerd_registry_logins={registry.host: {"username": USER, "password": password}})
    bundle, elsewhere = tmp_path / "bundle", tmp_path / "cache"
    with pytest.MonkeyPatch.context() as patch:  # as on another machine that can reach the registry
        binaries = Cache.default().root
        patch.setenv("XDG_CACHE_HOME", str(elsewhere))
        (elsewhere / "cpkit" / "artifacts").mkdir(parents=True)
        (elsewhere / "cpkit" / "artifacts" / "etcd").symlink_to(binaries / "etcd")
        output = cpkit(cluster, "artifacts", "export", "--only", "etcd", "--image", carried, str(bundle))
    assert f'containerd_images: ["{carried}"]' in output
    cluster.on_each(f"systemd-run --unit=plain-mirror python3 -c '{PLAIN_MIRROR}'", ["cp1"])
    mirrors = {"docker.io": f"https://{registry.host}", "registry.invalid": f"http://{lab.address('cp1')}:5080"}
    set_variables(lab, artifacts_source=str(bundle), containerd_images=[carried], containerd_registry_mirrors=mirrors)
    output = cpkit(cluster, "reconfigure", "--yes") + cpkit(cluster, "plan") + cpkit(cluster, "inventory")

    run_pod(cluster, "carried", carried, "Never")
    run_pod(cluster, "private", private, "Always")
    run_pod(cluster, "mirrored", "private:1", "Always")
    run_pod(cluster, "plain", "registry.invalid/library/probe:1", "Always")
    output += "".join(path.read_text() for path in lab.cluster_state.glob("runs/*/*") if path.is_file())
    assert PASSWORD.split()[0] not in output + "".join(cluster.on_each("journalctl", ["wk1"]).values())
    assert lab.on("wk1", "stat --format=%a /etc/cpkit/registry-logins.json") == "600"


def test_images_that_no_registry_may_have_are_pinned(cluster: Cluster, registry: Registry) -> None:
    pinned = cluster.lab.on("wk1", f"{CTR} images list | grep pinned=pinned | cut -d' ' -f1").split()
    assert {PAUSE, f"{registry.host}/carried:{cluster.lab.name}"} <= {*pinned}


def test_a_runtime_handler_that_others_added_is_kept(cluster: Cluster, registry: Registry) -> None:
    runtime = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "second"}}
    cluster.kubectl("apply", "--filename=-", stdin=json.dumps(runtime | {"handler": "second"}))
    run_pod(cluster, "second", f"{registry.host}/library/private:1", "Always", runtimeClassName="second")
    assert cluster.lab.on("wk1", "ls /run/second/k8s.io")


def test_registries_removed_from_the_inventory_are_removed_from_the_nodes(cluster: Cluster) -> None:
    cluster.lab.on("wk1", "mkdir /etc/containerd/certs.d/own.example; touch /etc/containerd/certs.d/own.example/ca.crt")
    set_variables(
        cluster.lab, containerd_registry_cas={}, containerd_registry_logins={}, containerd_registry_mirrors={}
    )
    cpkit(cluster, "reconfigure", "--yes")
    left = cluster.lab.on("wk1", "find /etc/containerd/certs.d /etc/cpkit/registry-logins.json -type f 2>&- || true")
    assert left == "/etc/containerd/certs.d/own.example/ca.crt"


def test_a_reset_restores_the_systems_containerd(cluster: Cluster) -> None:
    cpkit(cluster, "reset", "--no-backup", "--confirm", cluster.lab.name)
    assert not cluster.lab.on("wk1", "pidof containerd agnhost pause || true")
    program = cluster.lab.on("wk1", f"rm {DROP_IN}; systemctl start containerd; readlink /proc/$(pidof containerd)/exe")
    assert program == "/usr/bin/containerd"
