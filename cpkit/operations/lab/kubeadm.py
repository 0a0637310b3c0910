"""Create a kubeadm cluster on a lab's hosts, from the binaries in cpkit's cache."""

import time
from pathlib import Path
from tempfile import TemporaryDirectory

from cpkit.binaries.cache import host_arch
from cpkit.binaries.fetch import ensure
from cpkit.binaries.images import Image, write_image
from cpkit.change.binaries import fetch_binaries
from cpkit.change.frame import open_change
from cpkit.errors import CpkitError, Refused
from cpkit.inventory.cluster import Cluster, Node
from cpkit.inventory.load import load_inventory
from cpkit.kube import CA_FILE, kubectl, read_from_any
from cpkit.lab.containers import path_on_node
from cpkit.lab.layout import KEY_NAME, SSH_USER, inventory_dir, known_layout, lab_dir
from cpkit.operations.lab.kubeadm_files import (
    COMPONENTS,
    CONFIGURATION,
    PAUSE,
    PROGRAMS,
    REGISTRY,
    KubeadmOptions,
    node_files,
)
from cpkit.operations.lab.web import IMPORT, import_images
from cpkit.runs.run import Listener
from cpkit.ssh import connect
from cpkit.versions import Version

TIMEOUT = 600.0
START_OVER = "Start over with new hosts: cpkit lab down NAME, then cpkit lab up NAME"


def make_kubeadm_cluster(lab: str, options: KubeadmOptions, listener: Listener) -> float:
    """Create the cluster. Return the seconds from `kubeadm init` until its nodes and DNS were ready."""
    cluster = load_inventory(inventory_dir(known_layout(lab).name))
    first, *others = nodes = (*cluster.control_plane, *cluster.workers)
    for node in nodes:
        if run_as_root(node, "find", "/etc", "-path", "/etc/cpkit", "-o", "-path", "/etc/kubernetes/*.conf"):
            raise Refused("the host is already part of a cluster", node=node.name, hint=START_OVER)
    with open_change(cluster, "lab-kubeadm", listener, hint=START_OVER) as plays:
        with plays.step("Install the runtime, binaries, and images"):
            fetch_binaries(cluster, listener)
            _prepare(cluster, options)
        endpoint = (f"{cluster.endpoint.host}/32", "dev", "eth0")
        run_as_root(first, "ip", "address", "replace", *endpoint)  # the load balancers need the CA first
        began = time.monotonic()
        with plays.step(f"kubeadm init on {first.name}"):
            run_as_root(first, "kubeadm", "init", f"--config={CONFIGURATION}", "--upload-certs")
        for node in others:
            with plays.step(f"kubeadm join on {node.name}"):
                run_as_root(node, "kubeadm", "join", f"--config={CONFIGURATION}")
        with plays.step("Connect Pods and Services"):
            _connect_pods(cluster)
        seconds = time.monotonic() - began
        if cluster.load_balancers:
            with plays.step("Start the load balancers"):
                run_as_root(first, "ip", "address", "delete", *endpoint)
                plays.play("lab/balancers.yml", load_balancer__authority=read_from_any(cluster, CA_FILE))
    return seconds


def adopt_options(lab: str) -> tuple[str, ...]:
    """Return the options that `cpkit adopt` needs to reach a lab."""
    return (
        *("--host", f"cp1={known_layout(lab).machine('cp1').address}"),
        *("--user", SSH_USER, "--key", str(lab_dir(lab) / KEY_NAME)),
        *("--ssh-args", f"-o UserKnownHostsFile={inventory_dir(lab) / 'known_hosts'}"),
    )


def offer_version(cluster: Cluster, version: Version) -> None:
    """Provide a version to static Pods as if a registry had its images. Running Pods keep their version."""
    binaries = ensure(version, cluster.spec.etcd)
    programs = [path_on_node(binaries[name].path) for name in COMPONENTS.values()]
    images = [f"{REGISTRY}/{name}:v{version}" for name in COMPONENTS.values()]
    for node in cluster.control_plane:
        run_as_root(node, "mkdir", "--parents", PROGRAMS)
        run_as_root(node, "cp", "--remove-destination", "--preserve=links", *programs, PROGRAMS)
        run_as_root(node, "ctr", "--namespace=k8s.io", "images", "tag", PAUSE, *images)


def _prepare(cluster: Cluster, options: KubeadmOptions) -> None:
    binaries, nodes = ensure(cluster.spec.kubernetes, cluster.spec.etcd), (*cluster.control_plane, *cluster.workers)
    programs = [path_on_node(binaries[name].path) for name in ("kubeadm", "kubelet", "kubectl", "kube-proxy")]
    for node in nodes:
        for path, text in node_files(cluster, node, options).items():
            write_file(node, path, text)
        run_as_root(node, "ln", "--symbolic", "--force", *programs, "/usr/bin")
        run_as_root(node, "systemctl", "enable", "containerd", "kubelet", "kube-proxy")
        run_as_root(node, "systemctl", "restart", "containerd")
    for name in ("pause.tar", "coredns.tar"):
        import_images(nodes, binaries[name].path)
    offer_version(cluster, cluster.spec.kubernetes)
    with TemporaryDirectory() as directory:
        archive = Path(directory, "etcd.tar")
        write_image(binaries["etcd"].path, Image(REGISTRY, "etcd", str(cluster.spec.etcd)), host_arch(), archive)
        for node in cluster.control_plane:
            run_as_root(node, *IMPORT, "-", stdin=archive.read_bytes())


def _connect_pods(cluster: Cluster) -> None:
    role = ("--clusterrole=system:node-proxier", "--group=system:nodes")
    kubectl(cluster, "create", "clusterrolebinding", "kube-proxy", *role)
    for node in (*cluster.control_plane, *cluster.workers):
        run_as_root(node, "systemctl", "start", "kube-proxy")
    for what in (("--for=condition=Ready", "nodes", "--all"), ("--for=condition=Available", "deployment/coredns")):
        kubectl(cluster, "wait", "--namespace=kube-system", *what, f"--timeout={TIMEOUT / 2:.0f}s", timeout=TIMEOUT)


def write_file(node: Node, path: str, text: str) -> None:
    """Write a file that only root can read."""
    run_as_root(node, "install", "-D", "--mode=600", "/dev/stdin", path, stdin=text.encode())


def run_as_root(node: Node, *argv: str, stdin: bytes = b"") -> str:
    """Run a command that must succeed, and return its output."""
    with connect(node) as connection:
        done = connection.run(argv, stdin=stdin, sudo=True, timeout=TIMEOUT)
    if done.rc:
        stderr = done.stderr.decode(errors="replace").strip()[-1000:]
        raise CpkitError(f"{' '.join(argv[:2])} failed: {stderr}", node=node.name, hint=START_OVER)
    return done.stdout.decode(errors="replace")
