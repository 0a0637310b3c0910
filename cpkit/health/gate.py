"""Judge whether a node may go down, and whether it is back."""

from collections.abc import Collection, Iterator

from cpkit.errors import require_known
from cpkit.health.certificates import RETURN
from cpkit.health.checks import CHECKS, Finding, Verdict, fail, gate_checks, judge, ok, unknown
from cpkit.health.quorum import State, membership
from cpkit.layout.paths import UNITS
from cpkit.snapshot.model import NodeFacts, Snapshot
from cpkit.text import join

# What does not change by a restart, and lets no node be back: it is asked before a node is touched.
LASTING = (*RETURN, "node.disk", "etcd.alarms")


def gate_before(
    snapshot: Snapshot,
    node: str,
    *,
    allow_degraded: bool = False,
    ignore: Collection[str] = (),
    restart: bool = False,
) -> tuple[Finding, ...]:
    """Whether `node` may be taken down now: all else is well, the rest can carry the cluster, and it would return.

    The floor is never lowered: the healthy voters other than `node` form a majority of all voters, and an API server
    or balancer other than `node` serves. Only of two members, either may be restarted, as both are needed always.
    Allowing a degraded cluster drops only the demand that all others be healthy. A balancer that does not serve holds
    up no control-plane node while another one does. What is on the node must let its services start again, apart from
    the checks in `ignore`, which the change is to fix.
    """
    require_known([node], snapshot.names, "a node of the inventory")
    require_known(ignore, CHECKS, "a check")
    balancer = node in snapshot.plan.load_balancers
    rule = _balancer_floor(snapshot, node) if balancer else _control_plane_floor(snapshot, node, restart=restart)
    floor = tuple(said.finding("gate.floor", node) for said in rule)
    wanted = [name for name in LASTING if name not in ignore and not balancer]
    mine = judge(snapshot, wanted, nodes={node})
    own_failures = tuple(found for found in mine if found.node == node and found.level == "fail")
    host = snapshot.machine_of(node).host
    if restart and host and "etcd" in host.units and not host.units["etcd"].running:
        return own_failures  # it is down already, and quorum may wait for its return
    if allow_degraded:
        return floor + own_failures
    others = {*snapshot.names} - {node} - (set() if balancer else spare_balancers(snapshot))
    found = judge(snapshot, gate_checks("before"), nodes=others)
    return floor + own_failures + tuple(each for each in found if each.node in {"", *others} and each.blocks)


def gate_after(snapshot: Snapshot, node: str, *, ignore: Collection[str] = ()) -> tuple[Finding, ...]:
    """Whether `node` is back: reachable, its units up, its member caught up, its API server ready and in use.

    Checks in `ignore` do not count: what was not well before a change says nothing about it.
    """
    require_known([node], snapshot.names, "a node of the inventory")
    require_known(ignore, CHECKS, "a check")
    balancer = node in snapshot.plan.load_balancers
    found = judge(snapshot, [name for name in gate_checks("after") if name not in ignore], nodes={node})
    mine = tuple(finding for finding in found if finding.node == node)
    shared = tuple(f for f in found if not f.node and f.blocks and f.check.startswith("lb." if balancer else "etcd."))
    serving = (_serves(snapshot.nodes[node]).finding("lb.serving", node),) if balancer else ()
    return mine + shared + serving


def spare_balancers(snapshot: Snapshot) -> set[str]:
    """The balancers that do not serve while another one carries the endpoint."""
    lost = {name for name, facts in snapshot.load_balancers.items() if _serves(facts).level != "ok"}
    return lost if len(lost) < len(snapshot.load_balancers) else set()


def format_tolerance(snapshot: Snapshot) -> str:
    """The fault tolerance in words, offering to take down only a node whose gate is open."""
    return membership(snapshot).words(stoppable_nodes(snapshot))


def stoppable_nodes(snapshot: Snapshot) -> tuple[str, ...]:
    """The control-plane nodes that are up and whose gate is open, in the order of the arithmetic."""
    members = membership(snapshot)
    down = {each.name for each in members.members if each.state in {State.SILENT, State.SICK}}
    nodes = (name for name in members.stoppable if name in snapshot.names and name not in down)
    return tuple(name for name in nodes if not any(found.blocks for found in gate_before(snapshot, name)))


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
    serving = [name for name, said in verdicts.items() if said.level == "ok"]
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
