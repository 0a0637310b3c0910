"""The benchmarks. The docstring of each part is its description on the results page."""

import json
import os
import re
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from statistics import mean, median
from unittest.mock import patch

from bench.commands import measure_commands
from bench.failover import measure_failover
from bench.floor import read_files, start_by_hand
from bench.kubeadm import renew_by_hand, upgrade_by_hand
from bench.lab import SIZES, TIMEOUT, clients, cpkit, failed_requests, fresh_machines, own_lab, require_success
from bench.results import Row
from cpkit.binaries.build import build
from cpkit.binaries.cache import Cache, Silent
from cpkit.binaries.fetch import ensure, runtime_targets
from cpkit.change.binaries import fetch_binaries
from cpkit.change.members import ETCDCTL
from cpkit.inventory.load import load_inventory
from cpkit.kube import tls_context, write_kubeconfig
from cpkit.lab.containers import ssh_command
from cpkit.lab.layout import Sizes, known_layout
from cpkit.layout.paths import KUBELET_UNITS, UNITS
from cpkit.operations.lab.kubeadm import offer_version
from cpkit.output.progress import TextView
from cpkit.snapshot.etcd import open_member
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, bootstrap
from tests.e2e.earlier import as_it_wrote_it, install
from tests.e2e.kubeadm import kubeadm_cluster
from tests.e2e.load import Load, load
from tests.e2e.many_secrets import create

ROUNDS = 2  # alternating runs of a bootstrap and its lower bound
REPEATS = 3  # for commands that take only seconds
SECRETS = 3000
VALUES, SIZE, TRANSACTION = 100_000, 2048, 100  # the backup test data; an etcd transaction allows 128 operations
MACHINES = 60  # hosts in the large cluster
TIMES = 10  # how much larger the large database is
SNAPSHOT = "/var/lib/snapshot.db"
# Reads the peak memory from /proc, because getrusage would include the parent process before the exec.
WITH_PEAK = """
import atexit, sys
from pathlib import Path
from cpkit.cli.app import main
atexit.register(lambda: sys.stderr.write(Path("/proc/self/status").read_text()))
main()
"""
RESIDENT = """for unit in {units}; do
  pid=$(systemctl show --property MainPID --value $unit)
  [ "$pid" = 0 ] || echo $unit $(grep VmRSS /proc/$pid/status | tr -dc 0-9)
done"""


def measure_bootstrap(cluster: Cluster) -> Iterator[Row]:
    """Compares `cpkit bootstrap` with a lower bound: unpacking the same binaries and files on all hosts at once.

    The lower bound ends when every API server and node is ready. It skips Ansible, checks, and certificate generation,
    and does not start kube-proxy, flannel, or DNS. For the absolute time, see [Machines](#machines).
    """
    lab = cluster.lab
    words = ("bootstrap", "-i", lab.name, "--yes", "--kubeconfig", str(cluster.kubeconfig))
    inventory = load_inventory(lab.inventory)
    files = read_files(inventory)
    floors, seconds = [], []
    for _ in range(ROUNDS):
        fresh_machines(lab.name)
        floors.append(start_by_hand(inventory, files))
        fresh_machines(lab.name)
        seconds.append(cpkit(*words)[0])
    yield Row(
        "`cpkit bootstrap`",
        mean(seconds),
        peer="lower bound",
        peer_value=mean(floors),
        bound=3,
        of_peer=True,
        ratio_only=True,
    )
    cluster.wait_until_healthy()


def measure_kubeadm(directory: Path) -> Iterator[Row]:
    """Compares cpkit with kubeadm on a cluster with three control-plane nodes, one worker, and one load balancer.

    For kubeadm, the bootstrap time covers `init` and `join` until the nodes and DNS are ready, on hosts that already
    have the runtime, binaries, and images. cpkit also installs those and the load balancer, and verifies the result.
    Renewals and upgrades follow kubeadm's documented steps without pauses, while clients send API requests. cpkit's
    upgrade also includes etcd and kube-proxy.
    """
    sizes, newest = Sizes(control_plane=3, balancers=1, workers=1), [*version_table().minors.values()][-1]
    ensure(newest.kubernetes, newest.etcd)  # downloads are not timed
    kubeconfig = directory / "peer.conf"

    def under_load(change: Callable[..., object], *arguments: object) -> Load:
        with load(kubeconfig, per_kind=1, pace=0.2) as api:
            change(*arguments)
        return api

    with own_lab() as lab:
        fresh_machines(lab.name, sizes)
        kubeadm_seconds, cluster = kubeadm_cluster(lab), load_inventory(lab.inventory)
        write_kubeconfig(cluster, kubeconfig, merge=False)
        theirs = [under_load(renew_by_hand, cluster)]
        offer_version(cluster, newest.kubernetes)
        theirs.append(under_load(upgrade_by_hand, cluster, newest.kubernetes))

        fresh_machines(lab.name, sizes)
        seconds, _ = cpkit("bootstrap", "-i", lab.name, "--yes", "--kubeconfig", str(kubeconfig))
        yield Row("`cpkit bootstrap`", seconds, peer="kubeadm", peer_value=kubeadm_seconds, bound=0.5, of_peer=True)
        commands = {"rotate-certs --all": (), "upgrade rolling": ("--to", str(newest.kubernetes), "--no-backup")}
        for (name, options), peer in zip(commands.items(), theirs, strict=True):
            ours = under_load(cpkit, *name.split(), *options, "-i", lab.name, "--yes")
            yield Row(f"`cpkit {name}`", ours.seconds, peer="kubeadm", peer_value=peer.seconds, bound=0.5, of_peer=True)
            baseline = f"kubeadm, out of {peer.requests}"
            yield Row(
                f"failed requests, out of {ours.requests}", len(ours.errors), "", baseline, len(peer.errors), bound=0
            )
            yield Row("longest gap between responses", ours.longest_gap, peer="kubeadm", peer_value=peer.longest_gap)


def measure_runtime(directory: Path) -> Iterator[Row]:
    """Migrates a cluster created by release 908d81f to cpkit's containerd, while clients query the API and a Service.

    The cluster has three control-plane nodes, one worker, and one load balancer. The run also applies every other
    change since that release. The build times matter only without access to the release sites. Builds start with an
    empty compiler cache and with their Go modules already downloaded.
    """
    earlier, table = install("908d81f", directory / "908d81f"), version_table()
    with own_lab() as lab:
        fresh_machines(lab.name, Sizes(control_plane=3, balancers=1, workers=1))
        as_it_wrote_it(lab)
        cluster = Cluster(lab, directory / "earlier.conf", "")
        fetch_binaries(load_inventory(lab.inventory), TextView())  # downloads are not timed
        began = time.monotonic()
        earlier("bootstrap", "-i", lab.name, "--yes", "--kubeconfig", str(cluster.kubeconfig))
        bootstrap_seconds = time.monotonic() - began
        cpkit("lab", "web", lab.name)
        pods, before = cluster.pods(), cluster.restarts()
        with clients(cluster) as (api, service):
            seconds, _ = cpkit("reconfigure", "-i", lab.name, "--yes")
        yield Row("`cpkit reconfigure`", seconds, peer="bootstrap with 908d81f", peer_value=bootstrap_seconds)
        runtimes = cluster.kubectl("get", "nodes", "-o", "jsonpath={..containerRuntimeVersion}").split()
        wanted = f"containerd://{table.minor(table.unnamed).containerd}"
        others = len(runtimes) - runtimes.count(wanted)
        yield Row(f"nodes not migrated, out of {len(runtimes)}", others, "", bound=0)
        after = cluster.restarts()
        yield Row("restarted containers", sum(after.get(pod, n) - n for pod, n in before.items()), "", bound=0)
        yield Row("replaced Pods behind the Service", len(pods.keys() - cluster.pods().keys()), "", bound=0)
        yield from failed_requests(api, service)
    with patch.dict(os.environ, GOCACHE=str(directory / "compiled")):
        for target in runtime_targets(table.meant()):
            staging = directory / target.product.name / "staging"
            staging.mkdir(parents=True)
            began = time.monotonic()
            build(target, staging, staging.parent, Cache.default().root / "tools", Silent())
            yield Row(f"building {target.product.name} {target.version}", time.monotonic() - began)


def measure_health(cluster: Cluster) -> Iterator[Row]:
    """Compares `cpkit health`, which reads every host, with `etcdctl endpoint health`, which queries only etcd.

    For the absolute time, see [Machines](#machines).
    """
    layout = known_layout(cluster.lab.name)
    etcdctl = ssh_command(layout, layout.machine("cp1"), ["sudo", *ETCDCTL, "endpoint", "health", "--cluster"])
    ours, theirs = [], []
    for _ in range(REPEATS):
        ours.append(cpkit("health", "-i", cluster.lab.name)[0])
        began = time.monotonic()
        subprocess.run(etcdctl, capture_output=True, check=True, timeout=60)
        theirs.append(time.monotonic() - began)
    peer = "`etcdctl endpoint health --cluster` over SSH"
    yield Row("`cpkit health`", median(ours), peer=peer, peer_value=median(theirs), bound=2, ratio_only=True)


def measure_memory(cluster: Cluster) -> Iterator[Row]:
    """Measures the resident memory of each service, and the peak memory of the cpkit process, excluding Ansible."""
    line = RESIDENT.format(units=" ".join((*UNITS["control_plane"], *KUBELET_UNITS)))
    output = cluster.on_each(line, ["cp1", "wk1"])
    for node, where in (("cp1", "a control-plane node"), ("wk1", "a worker")):
        for unit, size in map(str.split, output[node].splitlines()):
            yield Row(f"{unit} on {where}", int(size) * 1024 / 1e6, "MB")
    kubeconfig = str(cluster.kubeconfig)
    yield Row("`cpkit health`", measured("health", "-i", cluster.lab.name).memory, "MB")
    again = measured("bootstrap", "-i", cluster.lab.name, "--yes", "--kubeconfig", kubeconfig)
    yield Row("`cpkit bootstrap`, on the running cluster", again.memory, "MB")


def measure_rotation(cluster: Cluster) -> Iterator[Row]:
    """Renews all certificates while clients query the API and a Service, and then rotates the encryption key."""
    name = cluster.lab.name
    with clients(cluster) as (api, service):
        seconds, _ = cpkit("rotate-certs", "-i", name, "--all", "--yes")
    yield Row("`cpkit rotate-certs --all`", seconds, bound=45)
    yield from failed_requests(api, service)
    began = time.monotonic()
    create(cluster, tls_context(cluster.kubeconfig.read_text()), SECRETS)
    creation_rate = SECRETS / (time.monotonic() - began)
    _, output = cpkit("encryption", "rotate", "-i", name, "--yes", "--no-backup", "--output", "json")
    rate = json.loads(output.splitlines()[-1])["rate"]
    peer = "creating the same Secrets through the API"
    yield Row("`cpkit encryption rotate`", rate, "Secrets/s", peer=peer, peer_value=creation_rate, bound=50)


def measure_backup(cluster: Cluster) -> Iterator[Row]:
    """Compares backup and restore of a 200 MB database with etcd's own tools.

    Those tools only write files on one node. They do not encrypt the data, read it back, or start any service.
    """
    name, directory = cluster.lab.name, cluster.kubeconfig.parent
    key, store = str(directory / "backup.key"), ("--store", str(directory / "backups"))
    recipient = cpkit("backup", "key", key)[1].strip()
    fill_database(cluster)
    ours, theirs = [], []
    for _ in range(REPEATS):
        _, output = cpkit("backup", "etcd", "-i", name, *store, "--recipient", recipient, "--output", "json")
        result = json.loads(output.splitlines()[-1])
        ours.append(result["bytes_per_second"] / 1e6)
        saved = seconds_on_node(cluster, f"{' '.join(ETCDCTL)} snapshot save {SNAPSHOT}")
        theirs.append(result["backup"]["snapshot"]["size"] / 1e6 / saved)
    peer, value = "`etcdctl snapshot save`", median(theirs)
    yield Row("`cpkit backup etcd`", median(ours), "MB/s", peer=peer, peer_value=value, bound=0.3, of_peer=True)
    etcdutl = f"/opt/cpkit/etcd/current/etcdutl snapshot restore {SNAPSHOT} --data-dir /var/lib/restored"
    peer, value = "`etcdutl snapshot restore`", seconds_on_node(cluster, etcdutl)
    _, output = cpkit("backup", "verify", "latest", *store, "--identity", key, "--drill", "--output", "json")
    drill = json.loads(output)[0]["drill"]["seconds"]
    yield Row("restore drill, until its API server is ready", drill, peer=peer, peer_value=value)
    words = ("restore", "etcd", "latest", "-i", name, *store, "--identity", key, "--confirm", name, "--no-backup")
    yield Row("`cpkit restore etcd`, until the cluster is healthy", cpkit(*words)[0], peer=peer, peer_value=value)


def measure_size(directory: Path) -> Iterator[Row]:
    """Compares a 2 GB database with a 200 MB database on a single-node cluster.

    Time is expected to grow with the database size, while memory use stays constant.
    """
    key, store = str(directory / "size.key"), ("--store", str(directory / "sizes"))
    recipient = cpkit("backup", "key", key)[1].strip()
    with own_lab() as lab:
        fresh_machines(lab.name, Sizes(control_plane=1, balancers=0, workers=0))
        alone = bootstrap(lab, directory)
        commands = {
            "`cpkit backup etcd`": ("backup", "etcd", "-i", lab.name, "--recipient", recipient),
            "`cpkit backup verify`": ("backup", "verify", "latest", "--identity", key),
            "`cpkit backup verify --drill`": ("backup", "verify", "latest", "--identity", key, "--drill"),
            "`cpkit restore etcd`": (
                *("restore", "etcd", "latest", "-i", lab.name, "--identity", key),
                *("--confirm", lab.name, "--no-backup", "--again"),
            ),
        }
        efforts = []
        few = VALUES // 4
        for written, values in ((0, few), (few, TIMES * few)):
            fill_database(alone, written, values, 4 * SIZE)
            efforts.append({name: measured(*words, *store) for name, words in commands.items()})
    small, large = efforts
    for name, now in large.items():
        before = small[name]
        yield Row(name, now.seconds, peer="200 MB", peer_value=before.seconds, bound=TIMES, of_peer=True)
        yield Row(
            f"memory of {name}", now.memory, "MB", peer="200 MB", peer_value=before.memory, bound=1.2, of_peer=True
        )


def measure_machines(directory: Path) -> Iterator[Row]:
    """Compares a cluster of 60 hosts with a cluster of 7 hosts, which is 8.57 times smaller.

    All hosts share the CPU with cpkit, so the elapsed time includes their work. The CPU time includes Ansible, but not
    the hosts.
    """
    efforts = []
    for sizes in (SIZES, replace(SIZES, workers=MACHINES - 5)):
        with own_lab() as lab:
            fresh_machines(lab.name, sizes)
            path = str(directory / f"{lab.name}.conf")
            commands = {
                "`cpkit bootstrap`": ("bootstrap", "-i", lab.name, "--yes", "--kubeconfig", path),
                "`cpkit health`": ("health", "-i", lab.name),
            }
            efforts.append({name: measured(*words) for name, words in commands.items()})
    few, many = efforts
    for name, now in many.items():
        before = few[name]
        for what, unit in (("seconds", "s"), ("processor", "s"), ("memory", "MB")):
            title = name if what == "seconds" else f"{'CPU time' if what == 'processor' else what} of {name}"
            ours, theirs = getattr(now, what), getattr(before, what)
            yield Row(title, ours, unit, peer="7 hosts", peer_value=theirs, bound=MACHINES / 7, of_peer=True)


# These share one cluster, in this order, because the last ones add data to it.
ONE_CLUSTER: Mapping[str, Callable[[Cluster], Iterator[Row]]] = {
    "bootstrap": measure_bootstrap,
    "health": measure_health,
    "memory": measure_memory,
    "failover": measure_failover,
    "rotation": measure_rotation,
    "backup": measure_backup,
}
# These create their own labs, and no other lab may run at the same time. They receive a temporary directory.
OWN_LABS: Mapping[str, Callable[[Path], Iterator[Row]]] = {
    "commands": measure_commands,
    "kubeadm": measure_kubeadm,
    "runtime": measure_runtime,
    "size": measure_size,
    "machines": measure_machines,
}
PARTS = {**ONE_CLUSTER, **OWN_LABS}


@dataclass(frozen=True)
class Effort:
    """The cost of a command: elapsed seconds, CPU seconds including Ansible, and cpkit's own peak memory in MB."""

    seconds: float
    processor: float
    memory: float


def measured(*words: str) -> Effort:
    """Run cpkit, and measure its time and memory."""
    argv = [sys.executable, "-c", WITH_PEAK, *words]
    began, used = time.monotonic(), _processor()
    done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    seconds = time.monotonic() - began
    require_success(words[0], done)
    (size,) = re.findall(r"VmHWM:\s+(\d+) kB", done.stderr)
    return Effort(seconds, _processor() - used, int(size) * 1024 / 1e6)


def _processor() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def seconds_on_node(cluster: Cluster, line: str) -> float:
    """Run a command on a control-plane node, and return its duration in seconds, excluding SSH."""
    timed = f"began=$(date +%s%N); {line} >&2 && echo $(($(date +%s%N) - began))"
    return int(cluster.on_each(timed, ["cp1"], timeout=300)["cp1"]) / 1e9


def fill_database(cluster: Cluster, written: int = 0, values: int = VALUES, size: int = SIZE) -> None:
    """Add random values to etcd until it holds `values` of them, next to the Kubernetes objects."""
    with open_member(load_inventory(cluster.lab.inventory).control_plane[0], timeout=60) as client:
        put, transaction = client.etcd3.transactions.put, client.etcd3.transaction
        for begin in range(written, values, TRANSACTION):
            names = [f"/bench/{number:08}" for number in range(begin, begin + TRANSACTION)]
            transaction([], [put(name, Random(name).randbytes(size // 2).hex()) for name in names], [])
