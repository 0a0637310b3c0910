"""The benchmarks' own lab, the commands and clients that run against it, and the host it runs on."""

import os
import platform
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path

from bench.results import Row
from cpkit import __version__
from cpkit.kube import default_kubeconfig_path
from cpkit.lab.containers import containers, down, up
from cpkit.lab.engine import find_engine, retry
from cpkit.lab.layout import Sizes
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, ServiceRequests
from tests.e2e.lab import Lab
from tests.e2e.load import Load, load

TIMEOUT = 3600.0  # seconds for a command, even on a busy host
QUIET = 1.5  # the load average of a host with an idle lab
SIZES = Sizes(control_plane=3, balancers=2, workers=2)


@contextmanager
def own_lab() -> Iterator[Lab]:
    """Choose a unique lab name, and always delete the lab at the end."""
    lab = Lab(f"bench-{secrets.token_hex(3)}")
    try:
        yield lab
    finally:
        down(lab.name, lambda _: None)
        default_kubeconfig_path(lab.name).unlink(missing_ok=True)  # a restore writes it


def fresh_machines(lab: str, sizes: Sizes = SIZES) -> None:
    """Recreate a lab's hosts with the same addresses and host keys."""
    engine = find_engine()
    if old := list(containers(engine, lab).values()):
        engine.client.container.kill([machine for machine in old if machine.state.status == "running"])
        retry(lambda: engine.client.container.remove(old, force=True, volumes=True))
    up(lab, sizes, lambda _: None)


def settle() -> None:
    """Wait up to three minutes for the load to drop, for example while Pods are rescheduled after a change."""
    deadline = time.monotonic() + 180
    while os.getloadavg()[0] > QUIET and time.monotonic() < deadline:
        time.sleep(5)


def cpkit(*words: str, python: Path = Path(sys.executable)) -> tuple[float, str]:
    """Run cpkit, and return its duration in seconds and its output."""
    argv, began = [str(python), "-m", "cpkit", *words], time.monotonic()
    # In the repository, every interpreter would import cpkit from the working tree.
    done = subprocess.run(argv, cwd=python.parent, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    seconds = time.monotonic() - began
    require_success(words[0], done)
    return seconds, done.stdout


def require_success(command: str, done: subprocess.CompletedProcess[str]) -> None:
    if done.returncode:
        sys.stderr.write(done.stdout + done.stderr)
        raise RuntimeError(f"cpkit {command} exited with {done.returncode}: {done.stderr.rpartition('Error: ')[2]}")


@contextmanager
def clients(cluster: Cluster) -> Iterator[tuple[Load, ServiceRequests]]:
    """Send requests to the API and to the Service web while the body runs."""
    cpkit("lab", "web", cluster.lab.name)
    with load(cluster.kubeconfig, per_kind=1, pace=0.2) as api, cluster.requests_to_service() as service:
        yield api, service


def failed_requests(api: Load, service: ServiceRequests) -> Iterator[Row]:
    for error in api.errors:
        print(error, file=sys.stderr)
    yield Row(f"failed API requests, out of {api.requests}", len(api.failures), "", bound=0)
    dropped = len(api.errors) - len(api.failures)
    yield Row("other requests that timed out or were dropped during an etcd leader change", dropped, "")
    yield Row("longest gap between API responses", api.longest_gap, bound=1)
    yield Row("longest wait of a single API client", api.longest_wait, bound=3)
    yield Row(f"failed Service requests, out of {service.answered + service.failed}", service.failed, "", bound=0)
    yield Row(f"lost writes, out of {sum(api.written.values())}", len(api.lost_writes()), "", bound=0)


def describe_machine() -> dict[str, str]:
    """Describe the hardware and the versions that the results depend on."""
    table = version_table()
    default = table.minors[table.default]
    models = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "CPU": f"{os.cpu_count()} x {models[0].partition(': ')[2] if models else platform.machine()}",
        "memory": f"{memory / 2**30:.0f} GiB",
        "kernel": f"{platform.system()} {platform.release()}",
        "versions": f"cpkit {__version__}, Kubernetes {default.kubernetes}, etcd {default.etcd}, "
        f"ansible-core {version('ansible-core')}, Python {platform.python_version()}",
    }
