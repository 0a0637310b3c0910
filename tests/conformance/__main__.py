"""`python -m tests.conformance LAB`: run the upstream Kubernetes conformance suite against a lab's cluster."""

import argparse
import hashlib
import os
import signal
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree

import typer

from cpkit.binaries.cache import CONFORMANCE, ETCD, KUBERNETES, Cache, Entry, Target, host_arch, link
from cpkit.binaries.fetch import fetch
from cpkit.errors import CpkitError
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.kube import default_kubeconfig_path
from cpkit.lab.engine import Engine, engine_errors, find_engine
from cpkit.lab.image import build_debian
from cpkit.operations.lab.kubeadm import write_file
from cpkit.operations.lab.web import import_images
from cpkit.output.progress import TextView
from tests.e2e.lab import Lab
from tests.e2e.registry import PASSWORD, USER, start_registry

PAGE = Path(__file__).parents[2] / "docs" / "conformance.md"
CONTAINERFILE = Path(__file__).with_name("Containerfile")
BASE = "localhost/cpkit-conformance"
PACKAGES = (
    *("busybox", "ca-certificates", "curl", "wget", "procps", "iproute2", "iputils-ping", "netcat-openbsd"),
    *("bind9-dnsutils", "iperf", "nginx-light"),
)
STAGES = ("agnhost", "busybox", "etcd", "glibc-dns-testing", "nautilus", "nginx", "nonewprivs", "sample-apiserver")
PULLED = "kitten"  # one spec always pulls this image, even if the node has it
SUITES = {"conformance": r"\[Conformance\]", "NetworkPolicy": r"\[Feature:NetworkPolicy\]"}
# This needs SCTP support in the kernel, which a lab shares with its host.
LEFT_OUT = r"\[Feature:SCTPConnectivity\]"
NOT_WANTED = ("skipped", "pending")  # the report's statuses for specs that were not selected
PROCESSES = 8  # specs spend most of their time waiting


@dataclass(frozen=True)
class Spec:
    """A spec that ran. It passed if it has no failure."""

    name: str
    seconds: float
    failure: str


def main() -> None:
    """Run the suite; exit with 1 if a spec did not pass."""
    options = _options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that SIGTERM also stops the suite
    try:
        cluster = load_inventory(options.lab)
        view = TextView()
        suite = fetch(Target(CONFORMANCE, cluster.spec.kubernetes, host_arch()), progress=view)
        view.say("Building and importing the images of the suite")
        import_images(cluster.workers or cluster.control_plane, build_images(suite, cluster))
        view.pause()
        began = time.monotonic()
        with registry_for(suite, cluster):
            specs = run(suite, cluster, options)
    except CpkitError as error:
        sys.exit(f"Error: {error}\n{error.hint}")
    row = format_row(specs, cluster, options, time.monotonic() - began)
    if options.write:
        PAGE.write_text(with_row(PAGE.read_text(), row))
    typer.echo("\n".join([row, *(f"{spec.name}: {spec.failure[:300]}" for spec in specs if spec.failure)]))
    sys.exit(any(spec.failure for spec in specs))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.conformance", description=__doc__)
    parser.add_argument("lab", help="a lab with a running cluster")
    parser.add_argument("--suite", choices=SUITES, default="conformance", help="(default: %(default)s)")
    parser.add_argument("--focus", default="", help="run the specs whose names match this, instead of a whole suite")
    parser.add_argument("--at-once", type=int, default=PROCESSES, help="specs at a time (default: %(default)s)")
    parser.add_argument("--minutes", type=int, default=90, help="stop after this time (default: %(default)s)")
    parser.add_argument(
        "--keep", type=Path, help="a folder for e2e.log and junit_01.xml, as a certification wants them"
    )
    parser.add_argument("--kubeconfig", type=Path, help="the cluster's kubeconfig (default: the one in ~/.kube)")
    parser.add_argument("--write", action="store_true", help="write the result into docs/conformance.md")
    options = parser.parse_args()
    if options.write and options.focus:
        parser.error("--write is for a whole suite")
    return options


def build_images(suite: Entry, cluster: Cluster) -> Path:
    """Build the images that the specs use, tagged as they expect, and return a single archive of them."""
    programs = {binary.name: binary.path for binary in suite.binaries}
    etcd = fetch(Target(ETCD, cluster.spec.etcd, host_arch())).binaries[0]
    recipe = hashlib.sha256(CONTAINERFILE.read_bytes() + repr(PACKAGES).encode()).hexdigest()[:12]
    archive = Cache.default().root / CONFORMANCE.name / f"images-{suite.target.version}-{recipe}.tar"
    if archive.exists():
        return archive
    engine = find_engine()
    base = f"{BASE}:{hashlib.sha256(repr(PACKAGES).encode()).hexdigest()[:12]}"
    if not engine.client.image.exists(base):
        build_debian(engine, base, PACKAGES)
    engine.client.image.tag(base, f"{BASE}:latest")
    names = {stage: image_names(suite, stage) for stage in (*STAGES, PULLED)}
    with TemporaryDirectory(dir=archive.parent) as folder:
        context = Path(folder)
        for name in CONFORMANCE.components["images"]:
            link(programs[name], context / name)
        link(etcd.path, context / etcd.name)
        for stage, tags in names.items():
            with engine_errors(f"building the image {stage}"):
                engine.client.image.legacy_build(context, file=CONTAINERFILE, target=stage, tags=tags, network="none")
        _save(engine, [name for tags in names.values() for name in tags], context / "images.tar")
        (context / "images.tar").rename(archive)
    return archive


def image_names(suite: Entry, stage: str) -> list[str]:
    """Return the names under which specs refer to an image."""
    return [name for name in _all_images(suite.directory / "e2e.test") if f"/{stage}:" in name]


@cache
def _all_images(program: Path) -> list[str]:
    return subprocess.run([program, "--list-images"], capture_output=True, text=True, check=True).stdout.split()


@contextmanager
def registry_for(suite: Entry, cluster: Cluster) -> Iterator[None]:
    """Run a registry in the lab as a stand-in for the one that serves the always-pulled image."""
    lab, nodes = Lab(cluster.name), cluster.workers or cluster.control_plane
    (name,) = image_names(suite, PULLED)
    host, _, path = name.partition("/")
    folder = f"/etc/containerd/certs.d/{host}"
    with TemporaryDirectory() as scratch:
        registry = start_registry(lab, Path(scratch))
    login = b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    mirror = (
        f'[host."https://{registry.host}"]\nca = "{folder}/lab.crt"\nheader = {{Authorization = "Basic {login}"}}\n'
    )
    try:
        for node in nodes:
            write_file(node, f"{folder}/lab.crt", registry.ca)
            write_file(node, f"{folder}/hosts.toml", mirror)
        registry.push(name, path, nodes[0].name)
        yield
    finally:
        for node in nodes:
            lab.on(node.name, f"rm --force {folder}/lab.crt {folder}/hosts.toml")
        lab.on("cp1", "systemctl stop registry")


def _save(engine: Engine, names: Iterable[str], archive: Path) -> None:
    """Save images as one archive that holds each layer once."""
    together = ["--multi-image-archive"] if engine.kind == "podman" else []
    command = [*engine.client.client_config.docker_cmd, "save", "--quiet", *together, "--output", str(archive), *names]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def run(suite: Entry, cluster: Cluster, options: argparse.Namespace) -> tuple[Spec, ...]:
    """Run the specs. Serial specs run last, one at a time."""
    programs = {binary.name: str(binary.path) for binary in suite.binaries}
    kubernetes = fetch(Target(KUBERNETES, cluster.spec.kubernetes, host_arch()))
    kubectl = next(binary.path for binary in kubernetes.binaries if binary.name == "kubectl")
    kubeconfig = options.kubeconfig or default_kubeconfig_path(cluster.name)
    with TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).absolute()
        folder.mkdir(parents=True, exist_ok=True)
        report = folder / "junit_01.xml"
        report.unlink(missing_ok=True)
        command = [programs["ginkgo"], f"--procs={options.at_once}", f"--timeout={options.minutes}m", "--no-color"]
        command += [f"--focus={options.focus or SUITES[options.suite]}", "--silence-skips"]
        command += [f"--skip={LEFT_OUT}"] if options.suite == "NetworkPolicy" else []
        command += [programs["e2e.test"], "--", f"--report-dir={folder}"]
        command += [f"--kubeconfig={kubeconfig}", f"--kubectl-path={kubectl}"]
        command += ["--provider=skeleton", "--dump-logs-on-failure=false", f"--num-nodes={len(cluster.workers)}"]
        end = time.monotonic() + 60 * options.minutes
        _run_until_interrupted(command, folder / "e2e.log")
        specs = read_report(report) if report.exists() and time.monotonic() < end else ()
        if not specs:
            raise CpkitError("the suite did not run to its end", hint="See its output, or pass more --minutes.")
        return specs


def _run_until_interrupted(command: Sequence[str], log: Path) -> None:
    """Run the suite. After Ctrl-C, wait until its processes have cleaned up."""
    with (
        subprocess.Popen(["tee", log], stdin=subprocess.PIPE, process_group=0) as tee,
        subprocess.Popen(command, stdout=tee.stdin, stderr=subprocess.STDOUT, process_group=0) as suite,
    ):
        try:
            suite.wait()
        except KeyboardInterrupt:
            os.killpg(suite.pid, signal.SIGINT)
            suite.wait()
            raise CpkitError("the suite was stopped", hint="Nothing was written.") from None


def read_report(path: Path) -> tuple[Spec, ...]:
    """Read the selected specs from a JUnit report. A spec that skips itself has not passed."""
    return tuple(
        Spec(_name(case), float(case.attrib["time"]), _failure(case))
        for case in ElementTree.parse(path).iter("testcase")  # noqa: S314 - written by the suite a moment ago
        if case.attrib["name"].startswith("[It]") and _failure(case) not in NOT_WANTED
    )


def _name(case: ElementTree.Element) -> str:
    """Return a spec's name without its redundant labels."""
    return case.attrib["name"].removeprefix("[It] ").rpartition(" [")[0]


def _failure(case: ElementTree.Element) -> str:
    failure = next((part for kind in ("failure", "error", "skipped") for part in case.iter(kind)), None)
    if failure is None:
        return ""
    return " ".join(failure.attrib.get("message", "").split()) or case.attrib["status"]


def format_row(specs: Sequence[Spec], cluster: Cluster, options: argparse.Namespace, seconds: float) -> str:
    """Format a run as a row of the results table."""
    failed, nodes = sum(bool(spec.failure) for spec in specs), f"{len(cluster.control_plane)} + {len(cluster.workers)}"
    what = (options.suite, options.at_once, cluster.spec.kubernetes, nodes)
    result = (len(specs), len(specs) - failed, failed, f"{seconds / 60:.0f}", f"{datetime.now(UTC):%Y-%m-%d}")
    return f"| {' | '.join(map(str, (*what, *result)))} |"


def with_row(page: str, row: str) -> str:
    """Return the page with a row that replaces the last run of its kind. The table is at the end of the page."""
    kind = "|".join(row.split("|")[:3]) + "|"
    return "\n".join([*(line for line in page.splitlines() if not line.startswith(kind)), row, ""])


if __name__ == "__main__":
    main()
