"""Check Pod and Service networking on every node, and the cluster DNS."""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network

from cpkit.health.checks import NODE_HINT, NodeContext, Verdict, check, fail, node_check, ok, unknown, warn
from cpkit.layout.paths import GUARD_UNIT, POLICY_UNIT
from cpkit.snapshot.model import DroppedForwards, Host, Snapshot
from cpkit.text import join

FULL_WARN, FULL_FAIL = 0.8, 0.95  # used fraction of the conntrack table
POLICY_STALLED = 30.0  # seconds without a heartbeat; systemd restarts the controller after 60
DNS_HINT = "See: kubectl --namespace kube-system get pods --selector k8s-app=kube-dns"
ALLOW = {
    "ufw": "`ufw route allow from {pods} && ufw route allow to {pods}`",
    "firewalld": "`firewall-cmd --permanent --zone=trusted --add-source={pods} && firewall-cmd --reload`",
    "docker": "`iptables --policy FORWARD ACCEPT`",
    "": "allow traffic from and to {pods} in that chain",
}


def dropped_pods(pods: str, dropped: Iterable[DroppedForwards]) -> Iterator[tuple[str, str]]:
    """Yield the text and hint for each chain that drops Pod traffic. Rules in other tables cannot override it."""
    for drop in dropped:
        if not any(_concerns(IPv4Network(pods), name) for name in drop.passed):
            text = f"firewall chain {drop.chain} drops Pod traffic ({drop.rule})"
            yield text, f"On the node: {ALLOW[drop.tool].format(pods=pods)}."


def _concerns(pods: IPv4Network, name: str) -> bool:
    """Whether a firewall rule for this network or interface applies to Pods."""
    try:
        return pods.overlaps(IPv4Network(name, strict=False))
    except ValueError:
        return name.startswith(("flannel", "veth"))


@node_check("node.forwarding", scope="kubelet")
def forwarding(context: NodeContext) -> Iterator[Verdict]:
    """IP forwarding is enabled, and the host firewall does not drop Pod traffic."""
    if context.host.forwarding is None:
        yield unknown(f"cannot check IP forwarding: {context.host.missing.get('forwarding', 'not read')}", "Try again.")
    elif context.host.forwarding:
        pods = context.snapshot.plan.pods
        dropped = [*dropped_pods(pods, context.host.dropped_forwards)] if context.snapshot.network.managed else []
        yield from (fail(*problem) for problem in dropped)
        if not dropped:
            yield ok("Pod traffic is forwarded")
    else:
        hint = (
            f"{context.remedies.forwarding} To find what turned it off, run on the node: "
            "grep -rs forward /etc/sysctl.conf /etc/sysctl.d /etc/ufw/sysctl.conf"
        )
        yield fail("net.ipv4.ip_forward is 0, so Pods on this node cannot reach other nodes and DNS may fail", hint)


@node_check("node.routes", scope="kubelet", own=True)
def routes(context: NodeContext) -> Iterator[Verdict]:
    """The nftables rules and routes for Services and for Pods on other nodes are in place."""
    if why := context.host.missing.get("overruled"):
        yield unknown(f"cannot check the Pod and Service routes: {why}", "Try again.")
    elif lost := context.host.overruled:
        text = f"rules or routes written by {join(lost)} were deleted, for example by `nft flush ruleset`"
        hint = f"On {context.node.name}: systemctl restart {' '.join(lost)}. To automate this: cpkit reconfigure"
        yield fail(f"{text}: Services or Pods are unreachable from this node", hint)
    else:
        yield ok("rules and routes for Services and Pods are in place")


@check("node.policies", own=True)
def policies(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every node's NetworkPolicy controller is running and up to date and has rejected no policy, if it is enabled."""
    wanted, hosts = snapshot.plan.network_policy, {name: node.host for name, node in snapshot.kubelets.items()}
    if hosts and not any(hosts.values()):
        yield unknown("no node responded", NODE_HINT)
        return
    reporting = {name: host for name, host in hosts.items() if host and host.units}
    problems = [problem for name, host in reporting.items() for problem in _policies(name, host, wanted=wanted)]
    yield from problems or [
        ok("NetworkPolicies are enforced" if wanted else "cpkit's NetworkPolicy controller is disabled")
    ]


def _policies(name: str, host: Host, *, wanted: bool) -> Iterator[Verdict]:
    unit, logs = host.units.get(POLICY_UNIT), f"On {name}: journalctl -u {POLICY_UNIT}"
    if bool(unit) != wanted:
        text = "NetworkPolicies are not enforced yet" if wanted else "NetworkPolicies are still enforced"
        yield warn(text, "Run cpkit reconfigure.", node=name)
    elif unit and host.policy_rules is False:
        yield warn("NetworkPolicies are not enforced: the node has no rules for them", logs, node=name)
    elif unit and (why := _policy_trouble(host) if unit.running else f"{POLICY_UNIT} is not running"):
        yield warn(f"NetworkPolicy rules are not being updated: {why}", logs, node=name)
    if unit and (status := host.policy_status) and status.rejected:
        shown = status.rejected[:3]
        more = f"; and {status.rejected_count - len(shown)} more" if status.rejected_count > len(shown) else ""
        text = f"rejected NetworkPolicies isolate their Pods and allow nothing: {'; '.join(shown)}{more}"
        yield warn(text, f"Fix or simplify these policies. {logs}", node=name)


def _policy_trouble(host: Host) -> str:
    if host.policy_status and host.policy_status.heartbeat_age > POLICY_STALLED:
        return f"{POLICY_UNIT} has been stalled for {host.policy_status.heartbeat_age:.0f} s"
    if why := host.missing.get("policy_status"):
        return f"cannot read the status of {POLICY_UNIT}: {why}"
    return host.policy_trouble


@check("node.pod_guard", own=True)
def pod_guard(snapshot: Snapshot) -> Iterator[Verdict]:
    """On flannel clusters, every node keeps its Pods from injecting VXLAN packets and spoofing addresses."""
    hosts = {name: node.host for name, node in snapshot.kubelets.items() if node.host}
    if snapshot.kubelets and not hosts:
        yield unknown("no node responded", NODE_HINT)
    elif not snapshot.network.pod_guard:
        yield ok("left to the CNI plugin")
    else:
        problems = [problem for name, host in hosts.items() for problem in _pod_guard(name, host)]
        yield from problems or [ok("Pods cannot inject VXLAN packets or spoof addresses")]


def _pod_guard(name: str, host: Host) -> Iterator[Verdict]:
    exposed = "Pods can inject VXLAN packets and spoof addresses"
    restart = f"On {name}: systemctl restart {GUARD_UNIT}; journalctl -u {GUARD_UNIT}"
    if host.pod_guard == "not installed":
        yield warn(f"{exposed}: {GUARD_UNIT} is not installed", "Run cpkit reconfigure.", node=name)
    elif host.pod_guard == "no rules":
        yield warn(f"{exposed}: the rules of {GUARD_UNIT} are missing", restart, node=name)
    elif host.pod_guard == "stopped":
        yield warn(f"{GUARD_UNIT} is not running, so its rules would not be restored", restart, node=name)
    elif why := host.missing.get("pod_guard"):
        yield warn(f"cannot read the state of {GUARD_UNIT}: {why}", "Run the check again.", node=name)


@node_check("node.connections", scope="kubelet")
def connections(context: NodeContext) -> Iterator[Verdict]:
    """The conntrack table has room. When it is full, the kernel drops new connections at random."""
    count, limit = context.host.connections
    full = count / limit if limit else 0.0
    text = f"conntrack table has {count:,} of {limit:,} entries in use" if limit else "conntrack is not in use"
    hint = (
        "Raise net.netfilter.nf_conntrack_max. kube-proxy sets it at startup from conntrack.maxPerCore in its "
        "configuration."
    )
    if full > FULL_WARN:
        yield fail(f"{text}; new connections are dropped", hint) if full > FULL_FAIL else warn(text, hint)
    else:
        yield ok(text)


@node_check("dns.upstream", scope="kubelet")
def upstream(context: NodeContext) -> Iterator[Verdict]:
    """The kubelet's `resolvConf` file lists a DNS server that Pods can reach."""
    if why := context.host.pods_lack_dns:
        hint = (
            "List the upstream DNS servers in that file. Then, if CoreDNS runs on this node: "
            "kubectl --namespace kube-system rollout restart deployment coredns"
        )
        yield warn(f"Pods cannot resolve names outside the cluster: {why}", hint)
    else:
        yield ok("Pods can use the host's DNS servers")


@node_check("dns.answers", scope="kubelet")
def dns(context: NodeContext) -> Iterator[Verdict]:
    """A DNS query to CoreDNS succeeds from every node."""
    if context.host.dns is None:
        yield unknown(f"cannot check cluster DNS: {context.host.missing.get('dns', 'no query was sent')}", DNS_HINT)
    elif context.host.dns:
        network, hint = context.snapshot.network, DNS_HINT
        verdict = warn if network.installed_later else fail
        if overlay := network.overlay:
            hint += f"\n  If CoreDNS is running, check that UDP port {overlay.udp_port} is open between the nodes."
        yield verdict(f"DNS query to CoreDNS failed: {context.host.dns}", hint)
    else:
        yield ok("DNS query to CoreDNS succeeded")
