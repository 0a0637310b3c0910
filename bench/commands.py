"""Time the everyday commands, alone or against an earlier commit."""

import compileall
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from bench.lab import clients, cpkit, failed_requests, fresh_machines, own_lab
from bench.results import Row
from cpkit.binaries.fetch import ensure
from cpkit.change.binaries import fetch_binaries
from cpkit.inventory.load import load_inventory
from cpkit.output.progress import TextView
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster
from tests.e2e.earlier import ROOT, create_venv
from tests.e2e.lab import set_variables

HEALTH_RUNS = 5
HEALTHY_TIMEOUT = 120.0  # seconds for the cluster to become healthy after a command
REST = 5.0  # seconds between the end of that wait and the next command
MINORS = [*version_table().minors]
NEXT_MINOR = version_table().minors[MINORS[MINORS.index(version_table().default) + 1]]


@dataclass(frozen=True)
class Side:
    """One version of cpkit, and the cluster that it manages."""

    python: Path
    cluster: Cluster

    def run(self, *words: str) -> float:
        """Run a command against the cluster, and return how many seconds it took."""
        return cpkit(*words, "-i", self.cluster.lab.name, python=self.python)[0]

    def bootstrap(self) -> float:
        return self.run("bootstrap", "--yes", "--kubeconfig", str(self.cluster.kubeconfig))

    def wait_until_healthy(self) -> None:
        """Wait with this version's own health checks, which may differ from the working tree's."""
        deadline = time.monotonic() + HEALTHY_TIMEOUT
        while True:
            try:
                self.run("health")
                break
            except RuntimeError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(2)
        time.sleep(REST)

    def under_load(self, title: str, *words: str) -> Iterator[Row]:
        with clients(self.cluster) as (api, service):
            seconds = self.run(*words)
        yield Row(title, seconds)
        yield from failed_requests(api, service)


def _bootstrap(side: Side) -> Iterator[Row]:
    yield Row("`cpkit bootstrap`", side.bootstrap())


def _second_bootstrap(side: Side) -> Iterator[Row]:
    yield Row("second `cpkit bootstrap`", side.bootstrap())
    yield Row("changes in the second run", side.cluster.lab.report("bootstrap")["changed"], "", bound=0)


def _plan(side: Side) -> Iterator[Row]:
    yield Row("`cpkit plan`", side.run("plan"))


def _health(side: Side) -> Iterator[Row]:
    yield Row(f"`cpkit health`, median of {HEALTH_RUNS}", median(side.run("health") for _ in range(HEALTH_RUNS)))


def _reconfigure(side: Side) -> Iterator[Row]:
    set_variables(side.cluster.lab, kube_apiserver_extra_args={"max-requests-inflight": "500"})
    yield from side.under_load("`cpkit reconfigure`, one API server flag", "reconfigure", "--yes")


def _upgrade(side: Side) -> Iterator[Row]:
    version = str(NEXT_MINOR.kubernetes)
    words = ("upgrade", "rolling", "--to", version, "--yes", "--no-backup")
    yield from side.under_load("`cpkit upgrade rolling`, one minor version", *words)
    outdated = [kubelet for kubelet in side.cluster.kubelet_versions() if version not in kubelet]
    yield Row("kubelets not upgraded", len(outdated), "", bound=0)


# In the order in which they run. Each first row is a time, and the number is its target as a share of the earlier time.
COMMANDS: Mapping[str, tuple[Callable[[Side], Iterator[Row]], float]] = {
    "bootstrap": (_bootstrap, 0.7),
    "second-bootstrap": (_second_bootstrap, 0.5),
    "plan": (_plan, 0.5),
    "health": (_health, 0.7),
    "reconfigure": (_reconfigure, 0.5),
    "upgrade": (_upgrade, 0.5),
}


def measure_commands(directory: Path, against: str = "", names: Collection[str] = COMMANDS) -> Iterator[Row]:
    """Takes one cluster through the everyday commands, ending with an upgrade of Kubernetes and etcd.

    Clients query the API and a Service during the reconfiguration and the upgrade. A baseline is an earlier commit,
    measured in the same run on an identical lab, with the same workload and the same versions of its dependencies.
    """
    earlier = install_commit(against) if against else None
    compileall.compile_dir(ROOT / "cpkit", quiet=1)
    ours, failures = _measure_side("working tree", Path(sys.executable), directory, names)
    theirs, earlier_failures = _measure_side(against, earlier, directory, names) if earlier else ({}, [])
    for name, rows in ours.items():
        yield from compare(rows, theirs.get(name, []), against, COMMANDS[name][1])
    if failures or earlier_failures:
        raise RuntimeError("; ".join([*failures, *earlier_failures]))


def compare(rows: list[Row], baselines: list[Row], commit: str, target: float) -> Iterator[Row]:
    """Add the earlier commit's values to the rows of one command, and the target to its time."""
    for number, (row, baseline) in enumerate(zip(rows, baselines, strict=False)):
        peer = commit + "".join(baseline.what.partition(", out of")[1:])
        paired = replace(row, peer=peer, peer_value=baseline.value)
        yield paired if number else replace(paired, bound=target, of_peer=True)
    yield from rows[len(baselines) :]


def _measure_side(
    title: str, python: Path, directory: Path, names: Collection[str]
) -> tuple[dict[str, list[Row]], list[str]]:
    """Run the commands in a new lab, and return their rows and their failures.

    The working tree creates the lab, its inventory and its workload for both sides, so that only cpkit itself differs.
    """
    rows: dict[str, list[Row]] = {}
    failures = []
    with own_lab() as lab:
        print(f"{title}: lab {lab.name}, runs in {lab.cluster_state}", file=sys.stderr)
        fresh_machines(lab.name)
        binaries = fetch_binaries(load_inventory(lab.inventory), TextView())
        for binary in (*binaries.values(), *ensure(NEXT_MINOR.kubernetes, NEXT_MINOR.etcd).values()):
            binary.path.read_bytes()  # into the page cache, or the second side would have an advantage
        side = Side(python, Cluster(lab, directory / f"{lab.name}.conf"))
        for name in dict.fromkeys(["bootstrap", *(name for name in COMMANDS if name in names)]):
            try:
                if rows:
                    side.wait_until_healthy()
                for row in COMMANDS[name][0](side):
                    rows.setdefault(name, []).append(row)
                    print(f"{title}: {row}", file=sys.stderr)
            except Exception:  # the other commands are still worth measuring
                traceback.print_exc()
                failures.append(f"{name} failed with {title}")
                if not rows:
                    break
    return rows, failures


def install_commit(revision: str) -> Path:
    """Install a commit below .venv, unless an earlier run did, and return its interpreter."""
    commit = _output("git", "rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").strip()
    directory = ROOT / ".venv" / "commits" / commit
    frozen = _output(sys.executable, "-m", "pip", "freeze", "--exclude-editable")
    record = directory / "installed"
    if not record.exists() or record.read_text() != frozen:
        print(f"installing {revision} …", file=sys.stderr)
        create_venv(commit, directory, constraints=frozen)
        compileall.compile_dir(directory / "source" / "cpkit", quiet=1)
        record.write_text(frozen)
    return directory / "venv" / "bin" / "python"


def _output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
