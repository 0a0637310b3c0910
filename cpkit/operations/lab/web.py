"""Run a web server in a lab cluster, and send requests to its Service."""

from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path

from cpkit.binaries.cache import AGNHOST, Target, host_arch
from cpkit.binaries.fetch import fetch
from cpkit.binaries.images import image_of
from cpkit.errors import CpkitError
from cpkit.inventory.cluster import Node
from cpkit.inventory.load import load_inventory
from cpkit.kube import kubectl
from cpkit.runs.run import Listener
from cpkit.ssh import Connection, connect, fan_out
from cpkit.versions import version_table

REQUESTS = 10
ROLLOUT_TIMEOUT = 60.0
IMPORT_TIMEOUT = 300.0
PATH = "PATH=/opt/cpkit/containerd/current:/usr/bin"  # cpkit's containerd, or else the system's
IMPORT = ("env", PATH, "ctr", "--namespace", "k8s.io", "images", "import")


def serve_web(lab: str, listener: Listener) -> tuple[str, tuple[str, ...]]:
    """Start two Pods behind a Service. Return its address, and the Pods that responded to a node's requests."""
    cluster = load_inventory(lab)
    target = Target(AGNHOST, version_table().agnhost, host_arch())
    nodes = cluster.workers or cluster.control_plane  # the nodes that run workloads
    import_images(nodes, fetch(target, progress=listener).binaries[0].path)
    manifest = files("cpkit.lab").joinpath("web.yaml").read_text().replace("IMAGE", str(image_of(target)))
    kubectl(cluster, "apply", "--filename=-", stdin=manifest)
    wait = ("rollout", "status", "deployment/web", f"--timeout={ROLLOUT_TIMEOUT:.0f}s")
    kubectl(cluster, *wait, timeout=ROLLOUT_TIMEOUT + 10)
    address = kubectl(cluster, "get", "service", "web", "--output=jsonpath={.spec.clusterIP}")
    with connect(nodes[0]) as connection:
        _ask(connection, address, "--retry", "20", "--retry-delay", "1", "--retry-connrefused")
        answers = [_ask(connection, address) for _ in range(REQUESTS)]
    return address, tuple(sorted(set(answers)))


def import_images(nodes: Sequence[Node], archive: Path) -> None:
    """Send an image archive to the nodes and import it, because a lab has no registry."""

    def load(node: Node) -> None:
        with connect(node) as connection:
            done = connection.run([*IMPORT, "-"], stdin=archive.read_bytes(), sudo=True, timeout=IMPORT_TIMEOUT)
            if done.rc:
                raise CpkitError(f"cannot import the image: {done.last_error}", node=connection.node.name)

    for failed in fan_out(nodes, load, deadline=IMPORT_TIMEOUT).values():
        if isinstance(failed, CpkitError):
            raise failed


def _ask(connection: Connection, address: str, *options: str) -> str:
    """Send a request to the Service, and return the name of the Pod that responds."""
    words = [
        "curl",
        "--noproxy",
        "*",
        "--silent",
        "--show-error",
        "--fail",
        "--max-time",
        "5",
        *options,
        f"http://{address}/hostname",
    ]
    done = connection.run(words, timeout=ROLLOUT_TIMEOUT)
    if done.rc:
        raise CpkitError(f"the Service web is not responding: {done.last_error}", node=connection.node.name)
    return done.stdout.decode()
