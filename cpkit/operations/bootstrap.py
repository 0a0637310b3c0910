"""Bootstrap a cluster, or resume an interrupted bootstrap."""

import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from cpkit import ansible, kube
from cpkit.backup.take import trust_own_backups
from cpkit.change.binaries import fetch_binaries
from cpkit.change.frame import monitored, open_change
from cpkit.change.plays import apply_roles
from cpkit.change.preflight import require_preflight, say_findings
from cpkit.change.refusals import (
    refuse_newer_kubelets,
    refuse_taken_names,
    refuse_workers_alone,
    require_inventory_versions,
)
from cpkit.errors import CpkitError, require_known
from cpkit.health.bootstrap import BootstrapStage, bootstrap_stage
from cpkit.health.checks import Finding, judge, raise_blocking, wait_until_healthy
from cpkit.health.preflight import IGNORABLE
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import require_odd_control_plane
from cpkit.kube import monitor_api
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot
from cpkit.waiting import SLOW_HOSTS, scaled

HEADLINES = {
    "new": "Create a new cluster",
    "begun": "Resume an interrupted bootstrap",
    "running": "The cluster is running; nothing will be restarted",
}


def format_bootstrap_plan(cluster: Cluster, progress: BootstrapStage) -> str:
    """Format the plan, with one line per node."""
    spec = cluster.spec
    lines = [
        f"{HEADLINES[progress.stage]}:",
        f"  {cluster.name}, Kubernetes {spec.kubernetes}, etcd {spec.etcd}, endpoint {cluster.endpoint}",
        "",
    ]
    width = max(len(node.name) for node in cluster.nodes)
    for node in cluster.nodes:
        absent = progress.absent.get(node.name, ())
        services = f"+ {', '.join(absent)}" if absent else "= running"
        lines.append(f"  {node.name:{width}}  {node.address:15}  {services}")
    return "\n".join(lines)


ROLES = "Run the roles"
HEALTHY_TIMEOUT = 90.0  # seconds for the cluster to become healthy
NODE_TIMEOUT = 5.0  # additional seconds per host
BALANCER_TIMEOUT = 15.0  # additional seconds for an unreachable host, which may only be slow


@dataclass(frozen=True)
class BootstrapOptions:
    """The options of `cpkit bootstrap`."""

    ignore: frozenset[str] = frozenset()
    dry_run: bool = False
    diff: bool = False
    kubeconfig: Path | None = None
    merge: bool = False
    kubelets: bool = False  # add kubelets to a control plane that the first release installed without them


@dataclass(frozen=True)
class BootstrapResult:
    """The outcome of a bootstrap."""

    cluster: str
    changed: int
    seconds: float
    findings: tuple[Finding, ...]
    availability: str  # API availability during the run, if the API was already up
    kubeconfig: Path
    directory: Path
    command: str  # the equivalent ansible-playbook command


def bootstrap(cluster: Cluster, options: BootstrapOptions, listener: Listener, *, confirm: Confirm) -> BootstrapResult:
    """Create a cluster, or finish an earlier bootstrap. Running services are not restarted."""
    kubeconfig = options.kubeconfig or kube.default_kubeconfig_path(cluster.name)
    _check_local_setup(cluster, options, kubeconfig)
    variables = {"cluster_add_kubelets": "true"} if options.kubelets else {}
    play = replace(ansible.play_on(cluster, "site.yml", **variables), check=options.dry_run, diff=options.diff)
    command = ansible.equivalent(play)
    with open_change(cluster, "bootstrap", listener) as plays:
        run = plays.run
        with plays.step("Read the state of the hosts"):
            snapshot = collect(cluster)
            if options.kubelets:
                snapshot = snapshot.with_kubelets()
            try:
                progress = _require_possible(cluster, snapshot)
            except CpkitError:
                # The error's hint assumes that the hosts belong to this cluster, so check that first.
                require_preflight(cluster, listener, ignore=frozenset(IGNORABLE), quick=True)
                raise
        with plays.step("Run the preflight checks"):
            skipped = set() if progress.stage == "new" else _skippable_hosts(snapshot)
            for name in skipped:
                listener.say(f"{name} is unreachable; skipping it")
            present = replace(
                cluster,
                load_balancers=tuple(node for node in cluster.load_balancers if node.name not in skipped),
                workers=tuple(node for node in cluster.workers if node.name not in skipped),
            )
            require_preflight(present, listener, ignore=options.ignore, quick=progress.stage == "running")
        run.write("plan", stage=progress.stage, absent=progress.absent, command=command)
        if not options.dry_run:
            confirm(format_bootstrap_plan(cluster, progress))
        with plays.step("Fetch the binaries"):
            fetch_binaries(cluster, listener)
        run.report(dry_run=options.dry_run, command=command, findings=[])
        with monitored(plays, monitor_api(cluster) if progress.stage == "running" else None) as monitor:
            with plays.step("Compare the hosts with the inventory" if options.dry_run else ROLES):
                outcome = apply_roles(plays, play)
            run.report(changed=outcome.changed, hosts=outcome.hosts)
            findings: tuple[Finding, ...] = ()
            if not options.dry_run:
                with plays.step("Verify the cluster"):
                    findings = _await_health(cluster, listener)
                with plays.step("Write the kubeconfig"):
                    kube.write_kubeconfig(cluster, kubeconfig, merge=options.merge)
                trust_own_backups(cluster, listener)
                run.report(findings=[asdict(finding) for finding in findings if finding.level != "ok"])
        return BootstrapResult(
            cluster=cluster.name,
            changed=outcome.changed,
            seconds=time.time() - run.started,
            findings=findings,
            availability=monitor.availability,
            kubeconfig=kubeconfig,
            directory=run.directory,
            command=command,
        )


def _require_possible(cluster: Cluster, snapshot: Snapshot) -> BootstrapStage:
    progress = bootstrap_stage(snapshot)
    if progress.stage == "new":
        require_odd_control_plane(len(cluster.control_plane))
    require_inventory_versions(snapshot)
    if snapshot.workers:
        refuse_workers_alone(snapshot)
    kubelets = (*snapshot.control_plane.items(), *snapshot.workers.items())
    refuse_taken_names(snapshot, [name for name, node in kubelets if node.host and not node.host.cluster])
    refuse_newer_kubelets(snapshot, [name for name, node in snapshot.kubelets.items() if node.host])
    return progress


def _check_local_setup(cluster: Cluster, options: BootstrapOptions, kubeconfig: Path) -> None:
    """Report local problems before connecting to any host."""
    ansible.program()
    require_known(options.ignore, IGNORABLE, "a preflight check that can be ignored")
    if not options.dry_run:
        kube.check_kubeconfig_path(kubeconfig, cluster.name, merge=options.merge)


def _skippable_hosts(snapshot: Snapshot) -> set[str]:
    """Return the unreachable workers, and the unreachable load balancers if at least one is reachable."""
    workers, balancers = (
        {name for name, facts in group.items() if facts.host is None}
        for group in (snapshot.workers, snapshot.load_balancers)
    )
    return workers | (balancers if len(balancers) < len(snapshot.load_balancers) else set())


def _await_health(cluster: Cluster, listener: Listener) -> tuple[Finding, ...]:
    """Wait until the cluster is healthy, ignoring the unreachable hosts that it does not need."""

    def check(snapshot: Snapshot) -> tuple[Finding, ...]:
        skipped = _skippable_hosts(snapshot)
        return tuple(finding for finding in judge(snapshot) if finding.node not in skipped)

    deadline = HEALTHY_TIMEOUT + NODE_TIMEOUT * len(cluster.nodes)
    snapshot, findings = wait_until_healthy(lambda: collect(cluster), check, deadline=deadline, show=listener.status)
    say_findings([finding for finding in findings if finding.blocks], listener)
    problem = f"everything is installed, but the cluster is not healthy after {scaled(deadline):.0f} s"
    raise_blocking(
        findings,
        problem,
        f"Run cpkit health for details. Fix the problem, then run the same command again.\n  {SLOW_HOSTS}",
    )
    if _skippable_hosts(snapshot):
        return wait_until_healthy(lambda: collect(cluster), judge, deadline=BALANCER_TIMEOUT)[1]
    return findings
