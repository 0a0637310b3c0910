"""Read hosts before a bootstrap, and measure their disks and network."""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_interface
from pathlib import PurePosixPath
from time import time
from typing import Any

from cpkit.errors import CpkitError, Unreachable
from cpkit.inventory.cluster import Cluster, Node
from cpkit.snapshot.agent.measure import measure
from cpkit.snapshot.agent.preflight import read_preflight
from cpkit.snapshot.collect import issuers_to_ask, patience
from cpkit.snapshot.model import (
    API_SERVER,
    ETCD_CLIENTS,
    ETCD_PEERS,
    KUBELET,
    AccessProblem,
    MachineFacts,
    Measured,
    NodeState,
    PreflightSnapshot,
    clock_offset,
    needed_ports,
)
from cpkit.snapshot.remote import PythonMissing, run_agent
from cpkit.ssh import (
    DIAL_TIMEOUT,
    AuthenticationFailed,
    HostKeyChanged,
    HostKeyUnknown,
    SudoRefused,
    connect,
    fan_out,
)

Progress = Callable[[str], None]


def collect_preflight(
    cluster: Cluster, *, quick: bool = False, progress: Progress = lambda _: None
) -> PreflightSnapshot:
    """Read every node's facts. Unless `quick`, also measure disks and test ports."""
    progress(f"reading {len(cluster.nodes)} nodes")
    results = fan_out(cluster.nodes, lambda node: read_machine(cluster, node), deadline=patience(cluster))
    states = tuple(
        state if isinstance(state, NodeState) else NodeState(node, trouble=access_problem(state))
        for node, state in zip(cluster.nodes, results.values(), strict=True)
    )
    if not quick:
        progress(f"measuring disks and ports of {len(cluster.nodes)} nodes")
        states = _measure(cluster, states)
    return PreflightSnapshot(cluster, states, quick)


def read_machine(cluster: Cluster, node: Node) -> NodeState:
    """Read a node's facts and clock."""
    with connect(node) as connection:
        sent = time()
        call = partial(
            read_preflight,
            role=node.role,
            data_dir=cluster.spec.etcd_data_dir,
            ports=sorted(needed_ports(cluster, node)),
            endpoint=cluster.endpoint.host,
            own_runtime=cluster.spec.own_runtime,
            issuers=issuers_to_ask(cluster),
        )
        facts = run_agent(connection, call, MachineFacts, timeout=patience(cluster))
        return NodeState(node, facts=facts, clock=clock_offset(facts.clock, sent, time()))


def access_problem(error: CpkitError) -> AccessProblem:
    """Assign an error to the preflight check that reports it."""
    if isinstance(error, (HostKeyUnknown, HostKeyChanged)):
        check = "ssh.host-key"
    elif isinstance(error, AuthenticationFailed):
        check = "ssh.login"
    elif isinstance(error, SudoRefused):
        # sudo-rs says "authentication" instead of "password".
        check = "become-password" if re.search("password|authentication", error.message, re.IGNORECASE) else "sudo"
    elif isinstance(error, PythonMissing):
        check = "python3"
    else:
        check = "ssh.reach" if isinstance(error, Unreachable) else "facts"
    return AccessProblem(check, error.message, error.hint)


def _measure(cluster: Cluster, states: tuple[NodeState, ...]) -> tuple[NodeState, ...]:
    # Each host waits for the ports of those that start later, which takes seconds in a large cluster.
    wanted = measurements_for(cluster, states, seconds=max(DIAL_TIMEOUT, len(states) / 4))

    def measure_on(node: Node) -> Measured:
        with connect(node) as connection:
            return run_agent(connection, partial(measure, **wanted[node.name]), Measured, timeout=patience(cluster))

    results = fan_out([node for node in cluster.nodes if node.name in wanted], measure_on, deadline=patience(cluster))

    def add(state: NodeState) -> NodeState:
        measured = results.get(state.name)
        if isinstance(measured, CpkitError):
            return replace(state, unmeasured=f"the measurements failed: {measured}")
        return replace(state, measured=measured)

    return tuple(add(state) for state in states)


PUBLIC_PORTS = (ETCD_CLIENTS, ETCD_PEERS, API_SERVER, KUBELET)
SERVING = {
    "etcd.service": (ETCD_CLIENTS, ETCD_PEERS),
    "kube-apiserver.service": (API_SERVER,),
    "kubelet.service": (KUBELET,),
}
FSYNC_WRITES, FSYNC_SECONDS = 2000, 3.0


def measurements_for(cluster: Cluster, states: tuple[NodeState, ...], *, seconds: float) -> dict[str, dict[str, Any]]:
    """Plan the measurements for each readable node: ports to open and to test, the disk, and the VIP."""
    known = [(state, state.facts) for state in states if state.facts]
    return {
        state.name: {
            "network": _network(state, facts, known, seconds),
            "fsync": _fsync(cluster, facts) if state.node.role == "control_plane" else None,
            "vip": _vip(cluster, state, facts) if state.node.role == "load_balancer" else None,
        }
        for state, facts in known
    }


def _needed_by(caller: NodeState, target: NodeState) -> tuple[int, ...]:
    """List the target's ports that the caller must reach."""
    if caller.name == target.name:
        return ()
    if caller.node.role == "control_plane":
        return {"control_plane": PUBLIC_PORTS, "worker": (KUBELET,), "load_balancer": ()}[target.node.role]
    return (API_SERVER,) if target.node.role == "control_plane" else ()


def _network(
    state: NodeState, facts: MachineFacts, known: list[tuple[NodeState, MachineFacts]], seconds: float
) -> dict[str, Any]:
    callers = {
        str(port): {other.name: _addresses(theirs) for other, theirs in known if port in _needed_by(other, state)}
        for port in PUBLIC_PORTS
        if port in _opened(facts)
    }
    dial = [
        {
            "node": target.name,
            "address": target.node.address,
            "port": port,
            "opened": port in _opened(theirs),
            "coming_up": port in _coming_up(theirs),
        }
        for target, theirs in known
        for port in _needed_by(state, target)
    ]
    listen = {port: names for port, names in callers.items() if names}
    return {"listen": listen, "dial": dial, "seconds": seconds}


def _opened(facts: MachineFacts) -> set[int]:
    """Return the ports that the test opens on a node because nothing else listens on them."""
    return set(PUBLIC_PORTS) - {listener.port for listener in facts.listeners} - _coming_up(facts)


def _coming_up(facts: MachineFacts) -> set[int]:
    """Return the ports of services that an earlier run started. The test must not take them."""
    active = [unit.name for unit in facts.units if unit.active and unit.path.startswith("/etc/systemd/system/")]
    return {port for name in active for port in SERVING.get(name, ())}


def _addresses(facts: MachineFacts) -> list[str]:
    return [str(ip_interface(address).ip) for interface in facts.interfaces for address in interface.addresses]


def _fsync(cluster: Cluster, facts: MachineFacts) -> dict[str, Any] | None:
    if facts.runs_etcd:
        return None  # 2,000 writes would slow down a running member, and health reports etcd's own metrics
    path = PurePosixPath(facts.disks["etcd"].path)
    if str(path) == cluster.spec.etcd_data_dir and not facts.etcd_data_mounted:
        path = path.parent  # the same disk
    return {"path": str(path), "count": FSYNC_WRITES, "seconds": FSYNC_SECONDS}


def _vip(cluster: Cluster, state: NodeState, facts: MachineFacts) -> dict[str, Any] | None:
    if not facts.resolved:
        return None
    vip = ip_address(facts.resolved[0])
    wanted = cluster.spec.load_balancer_interface
    by_name = {interface.name: interface for interface in facts.interfaces}
    interface = by_name.get(wanted) if wanted else facts.interface_of(state.node.address)
    local = interface is not None and any(vip in ip_interface(cidr).network for cidr in interface.addresses)
    # ARP works only for IPv4 addresses on the local network.
    name = interface.name if interface and local and vip.version == 4 else ""
    return {"interface": name, "address": str(vip), "port": cluster.endpoint.port}
