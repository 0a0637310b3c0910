"""A cluster in a lab, with its health, its kubectl and commands on its nodes."""

import itertools
import json
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPSConnection
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from cpkit.binaries.fetch import cached
from cpkit.inventory.cluster import Node
from cpkit.inventory.load import load_inventory
from cpkit.ssh import connect, fan_out
from tests.e2e.lab import Lab, run_cpkit
from tests.e2e.load import connector, retry_delay, send_request

POLL = 0.2
HEALTH_POLL = 1.5  # each check keeps two CPUs busy for a second, which slows down the cluster
HEALTHY, NOT_HEALTHY, UNKNOWN = 0, 3, 4
CLIENTS = 3
STALLED = 240.0  # seconds; the longest task of a run, which starts an API server, may take 180
WRITERS = itertools.count()
ENOUGH = 11  # responses; fewer would prove nothing


@dataclass(frozen=True)
class Health:
    """The result of `cpkit health -o json`, and how long it took."""

    rc: int
    report: dict[str, Any]
    seconds: float

    @property
    def summary(self) -> str:
        """A sentence for failure messages; assert on `voters` instead."""
        return str(self.report["etcd"]["summary"])

    @property
    def leader(self) -> str:
        return str(self.report["etcd"]["leader"])

    @property
    def voters(self) -> tuple[int, int]:
        """The number of etcd's voting members, and how many of them serve linearizable reads."""
        etcd = self.report["snapshot"]["etcd"]
        serving = [
            status
            for status in etcd["statuses"].values()
            if status["leader"] and not (status["error"] or status["learner"] or status["linearizable"])
        ]
        return sum(not member["learner"] for member in etcd["members"]), len(serving)

    def host(self, node: str) -> dict[str, Any]:
        """Return the facts that a node reported, which are empty if it was unreachable."""
        return self.report["snapshot"]["nodes"][node]["host"] or {}

    def problems(self, *levels: str) -> set[tuple[str, str]]:
        """Return (check, node) of every finding of these levels."""
        return {(f["check"], f["node"]) for f in self.report["findings"] if f["level"] in levels}

    def text(self, check: str, node: str = "") -> str:
        texts = [f["text"] for f in self.report["findings"] if (f["check"], f["node"]) == (check, node)]
        return "; ".join(texts)


@dataclass
class ServiceRequests:
    """Requests to a Service, each on a new connection."""

    answered: int = 0
    failed: int = 0


# A single process sends all requests, because one process per request would use half a CPU.
REQUEST_LOOP = """
import http.client, os, sys, time
stop, answered, failed, end = "/run/stop-requests", 0, 0, time.monotonic() + 3600
if os.path.exists(stop): os.remove(stop)
while not os.path.exists(stop) and time.monotonic() < end:
    connection = http.client.HTTPConnection(sys.argv[1], timeout=3)
    try:
        connection.request("GET", "/hostname")
        connection.getresponse().read()
        answered += 1
    except (OSError, http.client.HTTPException):
        failed += 1
    connection.close()
    time.sleep(0.05)
print(answered, failed)
"""


@dataclass(frozen=True)
class Cluster:
    """A cluster that `cpkit bootstrap` created in a lab."""

    lab: Lab
    kubeconfig: Path
    output: str = field(default="", repr=False)  # what bootstrap printed

    @property
    def control_plane(self) -> tuple[str, ...]:
        return tuple(node.name for node in load_inventory(self.lab.inventory).control_plane)

    @contextmanager
    def requests_to_service(self, node: str = "") -> Iterator[ServiceRequests]:
        """Send requests to the Service web while the body runs, for an hour at most; by default from cp2, or cp1."""
        node = node or ("cp2" if "cp2" in self.control_plane else "cp1")
        address = self.kubectl("get", "service", "web", "-o", "jsonpath={.spec.clusterIP}")
        command = [sys.executable, "-m", "cpkit", "lab", "ssh", f"{self.lab.name}/{node}", "--"]
        command += ["sudo", "python3", "-c", REQUEST_LOOP, address]
        requests = ServiceRequests()
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield requests
            finally:
                self.lab.on(node, "touch /run/stop-requests")
                output, _ = process.communicate(timeout=30)
        requests.answered, requests.failed = map(int, output.split()[-2:])  # a login may print something first

    def pods(self) -> dict[str, str]:
        """Return UID, node and restarts of each Pod behind the Service web."""
        columns = "{.metadata.name} {.metadata.uid} {.spec.nodeName} {.status.containerStatuses[0].restartCount}"
        path = f'jsonpath={{range .items[*]}}{columns}{{"\\n"}}{{end}}'
        listed = self.kubectl("get", "pods", "-l", "app=web", "-o", path)
        return dict(line.split(" ", 1) for line in listed.splitlines())

    def kubelet_versions(self) -> list[str]:
        return self.kubectl("get", "nodes", "-o", "jsonpath={.items[*].status.nodeInfo.kubeletVersion}").split()

    def assert_bootstrap_changes_nothing(self) -> None:
        """Run `cpkit bootstrap` again, and check that it changes and restarts nothing."""
        starts = self.unit_starts()
        assert self.lab.json("bootstrap", "--yes", "--kubeconfig", str(self.kubeconfig))["changed"] == 0
        assert self.unit_starts() == starts

    def restarts(self, besides: str = "") -> dict[str, int]:
        """Return each Pod's restart count by UID, leaving out the operator's Pods and those on the node `besides`."""
        listed = json.loads(self.kubectl("get", "pods", "--all-namespaces", "--output=json"))["items"]
        return {
            pod["metadata"]["uid"]: sum(status["restartCount"] for status in pod["status"].get("containerStatuses", ()))
            for pod in listed
            if pod["metadata"]["namespace"] != "cpkit" and pod["spec"].get("nodeName") != besides
        }

    def ready_since(self) -> dict[str, tuple[str, str]]:
        """Return for each Node whether it is ready, and since when."""
        listed = json.loads(self.kubectl("get", "nodes", "--output=json"))["items"]
        return {
            node["metadata"]["name"]: (condition["status"], condition["lastTransitionTime"])
            for node in listed
            for condition in node["status"]["conditions"]
            if condition["type"] == "Ready"
        }

    @property
    def balancers(self) -> tuple[str, ...]:
        return tuple(node.name for node in load_inventory(self.lab.inventory).load_balancers)

    @property
    def workers(self) -> tuple[str, ...]:
        return tuple(node.name for node in load_inventory(self.lab.inventory).workers)

    @property
    def endpoint(self) -> str:
        return load_inventory(self.lab.inventory).endpoint.host

    def try_kubectl(self, *words: str, stdin: str = "", kubeconfig: Path | None = None) -> tuple[int, str, str]:
        """Run kubectl in the version of the cluster, through the endpoint."""
        command = [str(kubectl(self.lab)), "--kubeconfig", str(kubeconfig or self.kubeconfig), "--request-timeout=10s"]
        done = subprocess.run([*command, *words], input=stdin, capture_output=True, text=True, timeout=60, check=False)
        return done.returncode, done.stdout.strip(), done.stderr.strip()

    def kubectl(self, *words: str, stdin: str = "") -> str:
        code, out, err = self.try_kubectl(*words, stdin=stdin)
        assert code == 0, f"kubectl {' '.join(words)}: {err}"
        return out

    def health(self, *words: str) -> Health:
        began = time.monotonic()
        done = run_cpkit("health", "-i", self.lab.name, "-o", "json", *words, timeout=60)
        seconds = time.monotonic() - began
        assert done.stdout, done.stderr
        assert not done.stderr, done.stderr
        return Health(done.returncode, json.loads(done.stdout), seconds)

    def wait_until_healthy(self, within: float = 60) -> Health:
        """Wait until `cpkit health` reports a healthy cluster."""
        return self.wait_for_health(lambda health: health.rc == HEALTHY, within)

    def wait_for_health(self, condition: Callable[[Health], bool], within: float = 30) -> Health:
        """Wait until the health report meets a condition."""
        results: list[Health] = []

        def fulfilled() -> bool:
            results.append(self.health())
            return condition(results[-1])

        def describe() -> str:
            return f"{results[-1].summary}; {results[-1].problems('fail', 'unknown')}"

        wait_until(fulfilled, within, describe, HEALTH_POLL)
        return results[-1]

    def vip_holder(self) -> str:
        """Return the load balancer that has the VIP, or several joined by commas."""
        outputs = self.on_each(f"ip -o address show to {self.endpoint}", self.balancers)
        return ",".join(name for name, output in outputs.items() if output)

    def on_each(self, line: str, names: Sequence[str] = (), *, timeout: float = 20) -> dict[str, str]:
        """Run a shell command as root on these machines or the control plane at once, and return each output."""

        def work(node: Node) -> str:
            with connect(node) as connection:
                done = connection.run(["sh", "-c", line], sudo=True, timeout=timeout)
            assert done.rc == 0, f"{node.name}: {line}: {done.stderr.decode()}"
            return done.stdout.decode().strip()

        wanted = names or self.control_plane
        nodes = [node for node in load_inventory(self.lab.inventory).nodes if node.name in wanted]
        outputs = fan_out(nodes, work, deadline=timeout + 10)
        assert all(isinstance(answer, str) for answer in outputs.values()), outputs
        return {name: str(answer) for name, answer in outputs.items()}

    def unit_starts(self) -> dict[str, str]:
        """Return when the units of the cluster last started, by machine."""
        show = "systemctl show --property Id,MainPID,ExecMainStartTimestampMonotonic"
        kubelets = f"{show} containerd kubelet kube-proxy flannel"
        control_plane = f"{kubelets} etcd kube-apiserver kube-controller-manager kube-scheduler"
        workers = self.on_each(kubelets, self.workers) if self.workers else {}
        return self.on_each(control_plane) | workers | self.on_each(f"{show} haproxy keepalived", self.balancers)


def kubectl(lab: Lab) -> Path:
    """Return the cached kubectl in the version of the cluster."""
    spec = load_inventory(lab.inventory).spec
    binaries = cached(spec.kubernetes, spec.etcd)
    assert binaries is not None
    return binaries["kubectl"].path


def bootstrap(lab: Lab, folder: Path) -> Cluster:
    """Bootstrap a cluster in a lab, and write its kubeconfig to a directory."""
    kubeconfig = folder / f"{lab.name}.conf"
    words = ["bootstrap", "-i", lab.name, "--yes", "--kubeconfig", str(kubeconfig)]
    with TemporaryFile("w+") as output:
        process = subprocess.Popen([sys.executable, "-m", "cpkit", *words], stdout=output, stderr=subprocess.STDOUT)
        try:
            wait_until_ended(process, lab)
        finally:
            process.kill()
            process.wait()
        output.seek(0)
        printed = output.read()
    assert process.returncode == 0, printed
    cluster = Cluster(lab, kubeconfig, printed)
    wait_until(lambda: is_complete(cluster), 60, lambda: "default objects of the namespaces are missing")
    return cluster


def wait_until_ended(process: "subprocess.Popen[bytes]", lab: Lab) -> None:
    """Wait for a command as long as its journal grows. A slow command still writes to it; a hung one does not."""
    size, since = 0, time.monotonic()
    while process.poll() is None:
        now = sum(path.stat().st_size for path in lab.cluster_state.glob("runs/*/run.jsonl"))
        size, since = (now, time.monotonic()) if now != size else (size, since)
        assert time.monotonic() - since < STALLED, f"nothing has happened for {STALLED:.0f} s"
        time.sleep(POLL)


def is_complete(cluster: Cluster) -> bool:
    """Return whether the default objects of every namespace exist and every API server is registered."""
    listing = ["get", "configmaps,serviceaccounts", "--all-namespaces", "--ignore-not-found", "-o", "name"]
    counts = Counter(cluster.try_kubectl(*listing)[1].split())
    namespaces = len(cluster.try_kubectl("get", "namespaces", "-o", "name")[1].split())
    in_each = ("configmap/kube-root-ca.crt", "serviceaccount/default")
    once = "configmap/kube-apiserver-legacy-service-account-token-tracking"
    _, addresses, _ = cluster.try_kubectl(
        "get", "endpoints", "kubernetes", "-o", "jsonpath={.subsets[*].addresses[*].ip}"
    )
    all_registered = len(addresses.split()) == len(cluster.control_plane)
    return (
        namespaces >= 4 and all(counts[name] == namespaces for name in in_each) and counts[once] == 1 and all_registered
    )


def wait_until(
    condition: Callable[[], bool],
    within: float,
    describe: Callable[[], str] = lambda: "the condition is still false",
    poll: float = POLL,
) -> float:
    """Wait until a condition is true, and return how many seconds that took. Raise an AssertionError on timeout."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > within:
            raise AssertionError(f"after {within:.0f} s: {describe()}")
        time.sleep(poll)
    return time.monotonic() - began


@dataclass
class Traffic:
    """The requests of several clients during a disruption."""

    answered: int = 0
    failed: int = 0
    longest_gap: float = 0.0
    errors: list[str] = field(default_factory=list)


@contextmanager
def traffic(request: Callable[[], str], clients: int = CLIENTS) -> Iterator[Traffic]:
    """Send requests from several clients while the body runs, and until there are enough responses.

    `request` returns an error or an empty string. A gap is a time in which no client got a response: with a single
    client, it would only show that client's timeout.
    """
    result, stopped, lock = Traffic(), threading.Event(), threading.Lock()
    last = time.monotonic()

    def record(error: str) -> None:
        nonlocal last
        now = time.monotonic()
        result.longest_gap = max(result.longest_gap, now - last)
        if error:
            result.failed += 1
            result.errors.append(error)
        else:
            result.answered += 1
            last = now

    def run(number: int) -> None:
        stopped.wait(0.1 * number)  # stagger the clients
        while not stopped.is_set():
            error = request()
            with lock:
                record(error)
            stopped.wait(0.1 * clients)

    threads = [threading.Thread(target=run, args=(number,), name=f"traffic {number}") for number in range(clients)]
    for thread in threads:
        thread.start()
    try:
        yield result
        wait_until(lambda: result.answered >= ENOUGH, 30, lambda: str(result))
    finally:
        stopped.set()
        for thread in threads:
            thread.join()


@dataclass
class Writer:
    """Create a ConfigMap at each call, and remember the acknowledged ones."""

    cluster: Cluster
    connect: Callable[[], HTTPSConnection] = field(init=False)
    acknowledged: list[str] = field(default_factory=list)
    number: int = 0
    prefix: str = field(default_factory=lambda: f"written-{next(WRITERS)}")

    def __post_init__(self) -> None:
        self.connect = connector(self.cluster.kubeconfig)

    def __call__(self) -> str:
        self.number += 1
        name = f"{self.prefix}-{self.number}"
        error = self._create(name)
        if wait := retry_delay(error, reused=False):
            time.sleep(wait)
            error = self._create(name)
        if not error:
            self.acknowledged.append(name)
        return error

    def _create(self, name: str) -> str:
        with closing(self.connect()) as connection:
            return send_request(
                connection, "POST", "/api/v1/namespaces/default/configmaps", {"metadata": {"name": name}}
            )

    def missing(self) -> set[str]:
        existing = self.cluster.kubectl("get", "configmaps", "-n", "default", "-o", "name").split()
        return {name for name in self.acknowledged if f"configmap/{name}" not in existing}


@contextmanager
def no_lost_writes(cluster: Cluster) -> Iterator[Traffic]:
    """Create ConfigMaps while the body runs, and check that none is lost and no existing object is replaced."""
    before, writer = uids(cluster), Writer(cluster)
    with traffic(writer, clients=1) as writes:
        yield writes
    assert not writer.missing()
    assert before <= uids(cluster)


def uids(cluster: Cluster) -> set[str]:
    """Return the UIDs of objects that nothing may replace."""
    words = ("get", "namespaces,serviceaccounts,clusterroles", "-A", "-o", "jsonpath={.items[*].metadata.uid}")
    return set(cluster.kubectl(*words).split())
