"""Judge whether a node may go down, and whether it is back."""

from collections.abc import Collection, Iterable, Iterator

from cpkit.errors import require_known
from cpkit.health.certificates import RETURN
from cpkit.health.checks import CHECKS, Finding, Verdict, fail, gate_checks, judge, ok, unknown
from cpkit.health.kubelets import unready_nodes
from cpkit.health.quorum import State, membership
from cpkit.layout.paths import UNITS
from cpkit.snapshot.model import NodeFacts, Snapshot
from cpkit.text import join

# A restart does not fix these, and a node that fails them would not come back, so they are checked before a change.
LASTING = (*RETURN, "node.disk", "etcd.alarms")


def gate_before(
    snapshot: Snapshot,
    node: str,
    *,
    allow_degraded: bool = False,
    ignore: Collection[str] = (),
    restart: bool = False,
) -> tuple[Finding, ...]:
    """Judge whether `node` is safe to take down: the others are healthy, can carry the cluster, and it would return.

    No option lowers the floor: the healthy voters other than `node` form a majority, and another API server or load
    balancer serves. In a two-member cluster either may restart, because quorum always needs both. `allow_degraded`
    only drops the requirement that all other hosts are healthy. A load balancer that is down does not block a
    control-plane node while another one serves. The node's own state must let its services start again, except for
    the checks in `ignore`, which the change will fix.
    """
    require_known([node], snapshot.names, "a node in the inventory")
    require_known(ignore, CHECKS, "a check")
    balancer = node in snapshot.plan.load_balancers
    rule = _balancer_floor(snapshot, node) if balancer else _control_plane_floor(snapshot, node, restart=restart)
    floor = tuple(verdict.finding("gate.floor", node) for verdict in rule)
    wanted = [name for name in LASTING if name not in ignore and not balancer]
    own = judge(snapshot, wanted, nodes={node})
    own_failures = tuple(finding for finding in own if finding.node == node and finding.level == "fail")
    host = snapshot.machine_of(node).host
    if restart and host and "etcd" in host.units and not host.units["etcd"].running:
        return own_failures  # it is already down, and quorum may depend on its return
    if allow_degraded:
        return floor + own_failures
    others = {*snapshot.names} - {node} - (set() if balancer else spare_balancers(snapshot))
    findings = judge(snapshot, gate_checks("before"), nodes=others)
    return floor + own_failures + tuple(one for one in findings if one.node in {"", *others} and one.blocks)


def gate_before_update(snapshot: Snapshot, node: str, *, allow_degraded: bool = False) -> tuple[Finding, ...]:
    """Judge a change during which a host keeps serving, such as a reload or a kubelet restart.

    A bad configuration could still stop a load balancer, so another one must be able to take over. Other hosts need a
    working etcd, or they could not pass the gate after the change.
    """
    if node in snapshot.plan.load_balancers:
        return gate_before(snapshot, node, allow_degraded=True)
    return () if allow_degraded else _cluster_blockers(judge(snapshot, gate_checks("after"), nodes=()), "etcd.")


def gate_after(
    snapshot: Snapshot, node: str, *, ignore: Collection[str] = (), pods: bool = False
) -> tuple[Finding, ...]:
    """Judge whether `node` is back: reachable, with its units up, its member caught up, and its API server in use.

    Checks in `ignore` failed before the change, so they say nothing about it. With `pods`, the node must also be able
    to run Pods.
    """
    require_known([node], snapshot.names, "a node in the inventory")
    require_known(ignore, CHECKS, "a check")
    findings = judge(snapshot, [name for name in gate_checks("after") if name not in ignore], nodes={node})
    own = tuple(finding for finding in findings if finding.node == node)
    if node in snapshot.plan.load_balancers:
        return (*own, *_cluster_blockers(findings, "lb."), _serves(snapshot.nodes[node]).finding("lb.serving", node))
    unready = [finding for finding in unready_nodes(snapshot, {node}) if finding.check not in ignore] if pods else ()
    return (*own, *_cluster_blockers(findings, "etcd."), *unready)


def _cluster_blockers(findings: Iterable[Finding], prefix: str) -> tuple[Finding, ...]:
    return tuple(one for one in findings if not one.node and one.blocks and one.check.startswith(prefix))


def spare_balancers(snapshot: Snapshot) -> set[str]:
    """List the load balancers that are down while another one serves the endpoint."""
    lost = {name for name, facts in snapshot.load_balancers.items() if _serves(facts).level != "ok"}
    return lost if len(lost) < len(snapshot.load_balancers) else set()


def format_tolerance(snapshot: Snapshot) -> str:
    """Describe the fault tolerance. Only nodes whose gate is open are named as safe to take down."""
    return membership(snapshot).words(stoppable_nodes(snapshot))


def stoppable_nodes(snapshot: Snapshot) -> tuple[str, ...]:
    """List the control-plane nodes that are up and whose gate is open, in the order that quorum suggests."""
    members = membership(snapshot)
    down = {member.name for member in members.members if member.state in {State.SILENT, State.SICK}}
    nodes = (name for name in members.stoppable if name in snapshot.names and name not in down)
    return tuple(name for name in nodes if not any(finding.blocks for finding in gate_before(snapshot, name)))


def _control_plane_floor(snapshot: Snapshot, node: str, *, restart: bool) -> Iterator[Verdict]:
    members = membership(snapshot)
    if [member.name for member in members.voters] == [node]:
        yield ok("this is the only etcd member: the API will be unavailable while it is down")
        return
    rest = sum(member.name != node for member in members.healthy)
    text = f"without {node}, {rest} of {len(members.voters)} etcd voters are healthy; quorum needs {members.quorum}"
    if members.may_stop(node):
        yield ok(text)
    elif restart and len(members.voters) == len(members.healthy) == 2:
        yield ok("this is one of two etcd members: writes will fail until it is back")
    elif all(status.error for status in snapshot.etcd.statuses.values()):
        yield unknown("no etcd member is responding", "cpkit does not take a node down while quorum is unknown.")
    else:
        yield fail(text, "This would lose etcd quorum and cannot be overridden. Bring the other members back first.")
    yield from _api_floor(snapshot, node)


def _api_floor(snapshot: Snapshot, node: str) -> Iterator[Verdict]:
    ready = {n for n, facts in snapshot.control_plane.items() if facts.host and _ready(facts)}
    if node in ready and len(ready) == 1 < len(snapshot.control_plane):
        yield fail(f"{node} has the only ready API server", "Bring another API server back first.")


def _balancer_floor(snapshot: Snapshot, node: str) -> Iterator[Verdict]:
    others = [facts for name, facts in snapshot.load_balancers.items() if name != node]
    if not others:
        yield ok("this is the only load balancer: the API endpoint will be unavailable while it is down")
        return
    verdicts = {facts.name: _serves(facts) for facts in others}
    serving = [name for name, verdict in verdicts.items() if verdict.level == "ok"]
    if serving:
        yield ok(f"{join(serving)} can serve the API endpoint")
    else:
        yield from verdicts.values()


def _serves(facts: NodeFacts) -> Verdict:
    if facts.host is None:
        return unknown(f"the state of load balancer {facts.name} is unknown: {facts.error}", facts.hint)
    down = [
        name for name in UNITS["load_balancer"] if name not in facts.host.units or not facts.host.units[name].running
    ]
    if down:
        return fail(f"{facts.name}: {join(down)} not running", f"On {facts.name}: systemctl status {' '.join(down)}")
    if not any(server.status.startswith("UP") for server in facts.host.servers.values()):
        hint = "See the api.ready check, and check the route from the load balancer to port 6443."
        return fail(f"HAProxy on {facts.name} reports all API servers down", hint)
    return ok(f"load balancer {facts.name} is serving")


def _ready(facts: NodeFacts) -> bool:
    probe = facts.host.probes.get("readyz") if facts.host else None
    return probe is not None and probe.ok
