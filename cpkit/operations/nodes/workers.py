"""Add, remove and replace workers."""

from collections.abc import Sequence

from cpkit.binaries.fetch import CONTROL_PLANE_ONLY
from cpkit.change.binaries import fetch_binaries
from cpkit.change.kubelets import require_ready, runs_pods
from cpkit.change.refusals import plan_drain, refuse_taken_names, refuse_workers_alone
from cpkit.errors import Refused
from cpkit.health.kubelets import unready_nodes
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.edit import with_address, with_nodes, without_nodes
from cpkit.kube import kubectl
from cpkit.operations.nodes.change import NodeChange, NodeOptions, NodeResult, open_node_change, parse_nodes
from cpkit.operations.nodes.state import collect_with_retries, refuse_unfinished_change, refuse_unreachable_but_alive
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.model import Snapshot
from cpkit.text import join


def add_workers(cluster: Cluster, options: NodeOptions, listener: Listener, *, confirm: Confirm) -> NodeResult:
    """Add workers. The inventory names them from the start, so the same command resumes an interrupted run."""
    held = {node.name: node.address for node in cluster.workers}
    wanted = parse_nodes(options.nodes, held)
    new = {name: address for name, address in wanted.items() if name not in held}
    target = with_nodes(cluster.inventory, new, "worker")[1] if new else cluster
    with open_node_change(cluster, target, options, listener, "node-add") as change:
        with change.step("Read the cluster"):
            snapshot = _collect(cluster)
            refuse_workers_alone(snapshot)
            refuse_unfinished_change(cluster, snapshot, wanted)
            refuse_taken_names(snapshot, wanted)
        change.preflight(wanted)
        nodes = [f"{name} ({address})" for name, address in wanted.items()]
        if change.confirmed(f"Add {join(nodes)} to {cluster.name} as workers", confirm):
            fetch_binaries(cluster, listener, without=CONTROL_PLANE_ONLY)
            with change.monitored():
                if new:
                    change.write_inventory(lambda: with_nodes(cluster.inventory, new, "worker")[0])
                _start_workers(change, tuple(wanted))
        return change.result()


def remove_workers(cluster: Cluster, options: NodeOptions, listener: Listener, *, confirm: Confirm) -> NodeResult:
    """Remove workers. They leave the inventory last, so the same command resumes an interrupted run."""
    names = options.nodes
    without_nodes(cluster.inventory, frozenset(names), "worker")  # refuse a file that cannot be changed
    with open_node_change(cluster, cluster, options, listener, "node-remove") as change:
        with change.step("Read the cluster"):
            snapshot = _collect(cluster, *names)
            change.budgets = plan_drain(cluster, snapshot, names)
        silent = [name for name in names if snapshot.nodes[name].host is None]
        lines = [
            f"  {name}: "
            + (
                "drained first"
                if runs_pods(snapshot, name)
                else "it is not ready, so its Pods start elsewhere within a minute"
            )
            + (", unreachable, left as it is" if name in silent else "")
            for name in names
        ]
        title = f"Remove {join(names)} from {cluster.name}; files are moved aside, not deleted:"
        if change.confirmed("\n".join([title, *lines]), confirm):
            with change.monitored():
                with change.locked(change.servers):
                    _take_out_workers(change, snapshot, names)
                change.write_inventory(lambda: without_nodes(cluster.inventory, frozenset(names), "worker"))
        stop = f"systemctl disable --now kubelet {' '.join(cluster.network.units)}"
        return change.result(f"If {join(silent)} comes back, run there: {stop}" if silent else "")


def replace_worker(cluster: Cluster, options: NodeOptions, listener: Listener, *, confirm: Confirm) -> NodeResult:
    """Replace a worker whose machine or disk is lost; the same command resumes an interrupted run."""
    (name,) = options.nodes
    here = {node.name: node.address for node in cluster.workers}
    address = options.address or here[name]
    moves = address != here[name]
    target = with_address(cluster.inventory, name, address, "worker")[1] if moves else cluster
    with open_node_change(cluster, target, options, listener, "node-replace") as change:
        with change.step("Read the cluster"):
            snapshot = _collect(cluster, *([name] if moves else []))
        if not unready_nodes(snapshot, [name]):
            return NodeResult(cluster.name, f"{name} runs Pods; there is nothing to replace.")
        refuse_unfinished_change(cluster, snapshot, [name])
        if moves and snapshot.nodes[name].host is not None:
            text = f"the machine at {here[name]} answers, and would come back beside the new one"
            raise Refused(text, node=name, hint="Power it off first.")
        change.budgets = plan_drain(cluster, snapshot, [name])
        change.preflight([name])
        plan = f"Replace the worker {name} of {cluster.name} by the machine at {address}"
        if moves:
            plan += f"\n  {here[name]} must be off, and stay off: the same Pods would run on both."
        if change.confirmed(plan, confirm):
            fetch_binaries(cluster, listener, without=CONTROL_PLANE_ONLY)
            with change.monitored():
                with change.locked(change.servers):
                    _take_out_workers(change, snapshot, [name])
                if moves:
                    change.write_inventory(lambda: with_address(cluster.inventory, name, address, "worker")[0])
                _start_workers(change, (name,))
        return change.result()


def _collect(cluster: Cluster, *besides: str) -> Snapshot:
    """Read the cluster; refused while one of `besides` runs Pods and SSH does not reach it: they would run twice."""
    snapshot = collect_with_retries(cluster, besides)
    if snapshot.kube_nodes is None:
        raise Refused("no API server tells the cluster's Nodes", hint="See: cpkit health")
    for name in besides:
        refuse_unreachable_but_alive(snapshot, name)
    return snapshot


def _start_workers(change: NodeChange, names: tuple[str, ...]) -> None:
    with change.locked(change.servers):
        with change.step(f"Start the kubelet on {join(names)}", nodes=names):
            change.play("worker_add.yml", [*change.servers, *names])
        with change.step(f"Wait for {join(names)} to be ready", nodes=names):
            require_ready(change.cluster, names)


def _take_out_workers(change: NodeChange, snapshot: Snapshot, names: Sequence[str]) -> None:
    """Drain workers, and stop them before their Nodes are deleted: a kubelet that runs on would not register again."""
    change.drain(snapshot, names)
    if reachable := [name for name in names if snapshot.nodes[name].host]:
        with change.step(f"Stop the kubelet on {join(reachable)}, and move everything aside", nodes=reachable):
            change.play("worker_remove.yml", [*change.servers, *reachable])
    with change.step(f"Delete the {'Nodes' if len(names) > 1 else 'Node'} {join(names)}", nodes=names):
        kubectl(change.cluster, "delete", "nodes", "--ignore-not-found", names=names)
