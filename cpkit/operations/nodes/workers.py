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
    """Add workers. They are written to the inventory first, so the same command resumes an interrupted run."""
    addresses = {node.name: node.address for node in cluster.workers}
    wanted = parse_nodes(options.nodes, addresses)
    new = {name: address for name, address in wanted.items() if name not in addresses}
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
    """Remove workers. They are removed from the inventory last, so the same command resumes an interrupted run."""
    names = options.nodes
    without_nodes(cluster.inventory, frozenset(names), "worker")  # fails early if the file cannot be edited
    with open_node_change(cluster, cluster, options, listener, "node-remove") as change:
        with change.step("Read the cluster"):
            snapshot = _collect(cluster, *names)
            change.budgets = plan_drain(cluster, snapshot, names)
        unreachable = [name for name in names if snapshot.nodes[name].host is None]
        lines = [
            f"  {name}: "
            + (
                "will be drained first"
                if runs_pods(snapshot, name)
                else "not ready, so its Pods will be rescheduled within a minute"
            )
            + ("; unreachable, will not be cleaned up" if name in unreachable else "")
            for name in names
        ]
        title = f"Remove {join(names)} from {cluster.name}; files are moved aside, not deleted:"
        if change.confirmed("\n".join([title, *lines]), confirm):
            with change.monitored():
                with change.locked(change.servers):
                    _take_out_workers(change, snapshot, names)
                change.write_inventory(lambda: without_nodes(cluster.inventory, frozenset(names), "worker"))
        stop = f"systemctl disable --now kubelet {' '.join(cluster.network.units)}"
        return change.result(f"If {join(unreachable)} comes back, run this on it: {stop}" if unreachable else "")


def replace_worker(cluster: Cluster, options: NodeOptions, listener: Listener, *, confirm: Confirm) -> NodeResult:
    """Replace a worker whose host or disk is lost; the same command resumes an interrupted run."""
    (name,) = options.nodes
    addresses = {node.name: node.address for node in cluster.workers}
    address = options.address or addresses[name]
    moves = address != addresses[name]
    target = with_address(cluster.inventory, name, address, "worker")[1] if moves else cluster
    with open_node_change(cluster, target, options, listener, "node-replace") as change:
        with change.step("Read the cluster"):
            snapshot = _collect(cluster, *([name] if moves else []))
        if not unready_nodes(snapshot, [name]):
            return NodeResult(cluster.name, f"{name} is ready; there is nothing to replace.")
        refuse_unfinished_change(cluster, snapshot, [name])
        if moves and snapshot.nodes[name].host is not None:
            text = f"the old host at {addresses[name]} is still up, and would conflict with its replacement"
            raise Refused(text, node=name, hint="Power it off first.")
        change.budgets = plan_drain(cluster, snapshot, [name])
        change.preflight([name])
        plan = f"Replace worker {name} in {cluster.name} with the host at {address}"
        if moves:
            plan += f"\n  {addresses[name]} must stay powered off, or the same Pods would run on both hosts."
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
    """Take a snapshot. Refuses if a node in `besides` is ready but unreachable, because its Pods would run twice."""
    snapshot = collect_with_retries(cluster, besides)
    if snapshot.kube_nodes is None:
        raise Refused("cannot list nodes: no API server is reachable", hint="See: cpkit health")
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
    """Drain and stop workers, and then delete their Node objects. A running kubelet would not register again."""
    change.drain(snapshot, names)
    if reachable := [name for name in names if snapshot.nodes[name].host]:
        with change.step(f"Stop the kubelet on {join(reachable)} and move the data aside", nodes=reachable):
            change.play("worker_remove.yml", [*change.servers, *reachable])
    with change.step(f"Delete the Node object of {join(names)}", nodes=names):
        kubectl(change.cluster, "delete", "nodes", "--ignore-not-found", names=names)
