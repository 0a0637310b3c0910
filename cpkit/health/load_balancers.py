"""Check the load balancers and the virtual IP (VIP)."""

from collections.abc import Iterator, Mapping

from cpkit.health.checks import NODE_HINT, Verdict, check, fail, ok, unknown, warn
from cpkit.layout.paths import BALANCER_CA, PKI
from cpkit.snapshot.model import NodeFacts, Server, Snapshot
from cpkit.text import join

CA = f"{PKI}/ca.crt"
HAPROXY = "On the load balancer: systemctl status haproxy, journalctl -u haproxy"


def vip_holders(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the load balancers that hold the VIP."""
    return tuple(
        name
        for name, node in snapshot.load_balancers.items()
        if node.host and snapshot.plan.endpoint_host in node.host.addresses
    )


@check("lb.backends", gate=("before", "after"))
def backends(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every load balancer reports every API server as up."""
    views = {}
    for name, node in snapshot.load_balancers.items():
        if node.host is None:
            yield unknown(f"not checked: {node.error}", node.hint or NODE_HINT, node=name)
        elif not node.host.servers:
            yield fail(node.host.missing.get("servers", "HAProxy reports no backend servers"), HAPROXY, node=name)
        else:
            views[name] = node.host.servers
    # If only some load balancers reach no API server, the problem is theirs.
    connected = {name: servers for name, servers in views.items() if any(map(_up, servers.values()))}
    for name in views.keys() - connected.keys() if connected else ():
        hint = "Check the route from this load balancer to port 6443 on the control-plane nodes."
        yield fail("HAProxy reports all API servers down", hint, node=name)
    for target in snapshot.plan.control_plane if views else ():
        yield _seen_by(connected or views, target)


def _up(server: Server) -> bool:
    return server.status.startswith("UP")


def _bundle(node: NodeFacts, path: str) -> set[str]:
    """Return the fingerprints of the CAs in a file. Their order is ignored, because it changes during a rotation."""
    return {cert.fingerprint for cert in node.certificates if cert.path == path and not cert.error}


def _seen_by(views: Mapping[str, Mapping[str, Server]], node: str) -> Verdict:
    down = {}
    for balancer, servers in views.items():
        server = servers.get(node)
        if server is None:
            return fail(
                f"API server is missing from the HAProxy backend on {balancer}",
                "Run cpkit bootstrap to rewrite the load balancer's configuration.",
                node=node,
            )
        if not _up(server):
            down[balancer] = f"{server.status}{f' ({server.check})' if server.check else ''}"
    if not down:
        return ok(f"HAProxy backend is UP on {join(views)}", node=node)
    text = "HAProxy backend is " + join(f"{status} on {balancer}" for balancer, status in down.items())
    if any(status.startswith(("DRAIN", "MAINT")) for status in down.values()):
        return warn(text, f"Set the backend back to ready when maintenance on {node} is done.", node=node)
    hint = f"See the api.ready check for {node}, and check the route from the load balancer to its port 6443."
    return fail(text, hint, node=node)


@check("lb.trust")
def trust(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every load balancer verifies the API servers against the cluster CA."""
    authorities = {node.host.files.get(CA, "") for node in snapshot.control_plane.values() if node.host} - {""}
    bundles = [bundle for node in snapshot.control_plane.values() if (bundle := _bundle(node, CA))]
    for name, node in snapshot.load_balancers.items():
        digest = node.host.files.get(BALANCER_CA, "") if node.host else ""
        if not digest or not authorities:
            yield unknown(
                f"not checked: {node.error or 'the CA file could not be read'}", node.hint or NODE_HINT, node=name
            )
        elif digest in authorities or _bundle(node, BALANCER_CA) in bundles:
            yield ok("HAProxy trusts the cluster CA", node=name)
        else:
            text = "HAProxy verifies the API servers against a CA other than the cluster CA"
            yield warn(text, "Run cpkit bootstrap to install the correct CA.", node=name)


@check("lb.vip", gate=("before", "after"))
def vip(snapshot: Snapshot) -> Iterator[Verdict]:
    """Exactly one load balancer holds the virtual IP (VIP)."""
    if not snapshot.plan.load_balancers:
        return
    address, holders = snapshot.plan.endpoint_host, vip_holders(snapshot)
    silent = [name for name, node in snapshot.load_balancers.items() if node.host is None]
    if len(holders) > 1:
        hint = "The load balancers cannot see each other. Allow VRRP (IP protocol 112) between them."
        yield fail(f"split brain: VIP {address} is held by {join(holders)}", hint)
    elif not holders and silent:
        yield unknown(f"no reachable load balancer holds VIP {address}; cannot reach {join(silent)}", NODE_HINT)
    elif not holders:
        hint = "On the load balancers: systemctl status keepalived, journalctl -u keepalived"
        yield fail(f"no load balancer holds VIP {address}", hint)
    else:
        yield ok(f"{holders[0]} holds VIP {address}")
