"""Check API servers and controllers."""

from collections.abc import Callable, Iterator, Mapping

from cpkit.health.checks import NODE_HINT, NodeContext, Verdict, check, fail, most_common, node_check, ok, unknown, warn
from cpkit.layout.model import KUBERNETES
from cpkit.layout.paths import ENCRYPTION, PKI
from cpkit.layout.remedies import MOVE_DUPLICATE
from cpkit.pki.authorities import AUTHORITIES
from cpkit.snapshot.model import Component, Host, IssuerAnswer, Lease, Snapshot
from cpkit.text import join


@node_check("api.ready", gate=("before", "after"))
def ready(context: NodeContext) -> Iterator[Verdict]:
    """Every API server reports that it is ready."""
    probe, logs = context.host.probes.get("readyz"), f"On the node: {context.remedies.logs('kube-apiserver')}"
    if probe is None:
        yield unknown(
            f"API server readiness is unknown: {context.host.missing.get('probes:readyz', 'not probed')}", logs
        )
    elif probe.ok:
        yield ok(f"API server is ready, responded in {probe.seconds * 1000:.0f} ms")
    else:
        why = join(probe.failed) if probe.failed else probe.error or f"HTTP {probe.status}"
        yield fail(f"API server is not ready: {why}", logs)


@check("api.endpoint")
def endpoint(snapshot: Snapshot) -> Iterator[Verdict]:
    """The API endpoint is ready and verifies against the cluster CA, both from this host and from the nodes."""
    where = snapshot.plan.endpoint
    probe = snapshot.endpoint
    if probe is None:
        yield unknown(f"cannot verify API endpoint {where}: no node returned the cluster CA", NODE_HINT)
    elif probe.error and snapshot.plan.jump:
        hint = "To use kubectl from this host, connect through a VPN or a tunnel through the jump host."
        text = f"API endpoint {where} is unreachable from this host (the nodes are behind a jump host): {probe.error}"
        yield warn(text, hint)
    elif probe.ok:
        yield ok(f"API endpoint {where} is ready, responded in {probe.seconds * 1000:.0f} ms")
    else:
        balancer = "the load balancers" if snapshot.plan.load_balancers else "your load balancer"
        text = f"API endpoint {where} is unavailable: {probe.error or f'HTTP {probe.status}'}"
        yield fail(text, f"If the API servers are ready, check {balancer} and the route to {where}.")
    yield from _endpoint_from_nodes(snapshot, where)


HAIRPIN = (
    "Your load balancer must support hairpin traffic from a control-plane node back to itself. Turn off client IP\n"
    "  preservation (as on AWS), or map the endpoint's name to the node itself in each such node's /etc/hosts."
)


def _endpoint_from_nodes(snapshot: Snapshot, where: str) -> Iterator[Verdict]:
    """Report nodes whose own API server is ready, but whose requests through the endpoint sometimes fail."""
    hosts = {name: node.host.probes for name, node in snapshot.kubelets.items() if node.host}
    reached = [snapshot.endpoint, *(probes.get("endpoint") for probes in hosts.values())]
    if not any(probe and probe.ok for probe in reached):
        return  # the endpoint itself is down, which is already reported
    for name, probes in hosts.items():
        own, through = probes.get("readyz"), probes.get("endpoint")
        if own and own.ok and through and not through.ok:
            why = through.error or f"HTTP {through.status}"
            text = f"some requests from this node to API endpoint {where} fail: {why}"
            hint = f"Check the route from the node to {where}." if snapshot.plan.load_balancers else HAIRPIN
            yield fail(text, hint, node=name)


@node_check("api.version")
def versions(context: NodeContext) -> Iterator[Verdict]:
    """Every control-plane component runs the inventory's version, and would keep it after a restart."""
    wanted = context.snapshot.plan.kubernetes
    components = {name: context.host.components.get(name, Component()) for name in KUBERNETES}
    idle = [name for name, state in components.items() if not state.running]
    odd = {name: state.running for name, state in components.items() if state.running not in {wanted, ""}}
    staged = [name for name, state in components.items() if state.selected not in {state.running, ""}]
    if idle:
        yield unknown(
            f"the version of {join(idle)} is unknown", "Start the component so that it can report its version."
        )
    if odd:
        text = f"running {join(f'{name} {version}' for name, version in odd.items())}; the inventory specifies {wanted}"
        yield warn(text, "Finish the upgrade, or set cluster_kubernetes_version to the running version.")
    if staged and not idle:
        yield warn(f"{join(staged)} would run a different version after a restart", "Finish the interrupted upgrade.")
    if not idle and not odd and not staged:
        yield ok(f"Kubernetes {wanted}")


@check("api.emulation", own=True)
def emulation(snapshot: Snapshot) -> Iterator[Verdict]:
    """No component emulates an older version, so no upgrade is waiting to be finalized."""
    wanted = snapshot.plan.emulates
    emulating: dict[str, list[str]] = {}
    mismatched, known = [], False
    for name, node in snapshot.control_plane.items():
        for component, state in (node.host.components if node.host else {}).items():
            if component not in KUBERNETES or not state.running:
                continue
            known = True
            if state.emulates:
                emulating.setdefault(f"{state.running} emulates {state.emulates}", []).append(name)
            if state.emulates != wanted or state.would_emulate != state.emulates:
                mismatched.append(f"{component} on {name}")
    if emulating:
        summary = join(f"{version} on {join(dict.fromkeys(nodes))}" for version, nodes in emulating.items())
        hint = "Finalize it: cpkit upgrade finalize. Or roll it back: cpkit upgrade rollback"
        yield warn(f"the upgrade is not finalized: Kubernetes {summary}", hint)
    if mismatched and (wanted or emulating):
        setting = f"cluster_emulated_version is {wanted or 'not set'}"
        hint = "To finish an interrupted upgrade, run the same command again."
        yield warn(f"{setting}, which does not match {join(mismatched)}", hint)
    if not known:
        yield unknown("no component reported its emulated version", NODE_HINT)
    elif not emulating and not wanted:
        yield ok("no component emulates an older version")


@check("api.flags")
def flags(snapshot: Snapshot) -> Iterator[Verdict]:
    """All API servers run with the same flags, apart from each node's own address."""
    yield from _alike(
        snapshot, lambda host: host.flags, "API server flags", level=warn, hint=snapshot.layout.remedies.same_flags
    )


@check("api.trust")
def trust(snapshot: Snapshot) -> Iterator[Verdict]:
    """All nodes trust the same CAs."""
    yield from _alike(snapshot, _only(AUTHORITIES), "CA bundles", level=warn)


@check("api.encryption")
def encryption(snapshot: Snapshot) -> Iterator[Verdict]:
    """All API servers encrypt Secrets with the same configuration."""
    read, hint = _only((ENCRYPTION,)), snapshot.layout.remedies.same_encryption
    yield from _alike(snapshot, read, "encryption configurations", level=fail, hint=hint)


@check("api.tokens")
def tokens(snapshot: Snapshot) -> Iterator[Verdict]:
    """All API servers verify service account tokens with the same key."""
    yield from _alike(snapshot, _only((f"{PKI}/sa.pub",)), "service account keys", level=fail)


def issuer_problems(node: str, answers: Mapping[str, IssuerAnswer]) -> Iterator[Verdict]:
    """Report what keeps users from logging in at a node's API server. A wrong inventory setting is a failure."""
    for url, answer in sorted(answers.items()):
        text = f"OIDC issuer {url} {answer.problem}"
        if answer.wrong:
            yield fail(text, "Correct its url or certificateAuthority in kube_apiserver_authentication.", node=node)
        elif answer.problem:
            yield warn(
                text, "Its users may be unable to log in until this is fixed. The cluster is not affected.", node=node
            )


@check("api.issuers", own=True)
def issuers(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every API server can reach the OIDC issuers. The cluster does not depend on them, so this check only warns."""
    answers = {name: node.host.issuers for name, node in snapshot.control_plane.items() if node.host}
    if not answers:
        yield unknown("no control-plane node could query the OIDC issuers", NODE_HINT)
        return
    problems = [verdict._replace(level="warn") for name in answers for verdict in issuer_problems(name, answers[name])]
    urls = sorted({url for by_url in answers.values() for url in by_url})
    yield from problems or [ok(f"reachable OIDC issuers: {join(urls)}" if urls else "no OIDC issuers were queried")]


def _only(paths: tuple[str, ...]) -> Callable[[Host], Mapping[str, str]]:
    return lambda host: {path: host.files[path] for path in paths if path in host.files}


def _alike(
    snapshot: Snapshot,
    read: Callable[[Host], Mapping[str, str]],
    what: str,
    *,
    level: Callable[..., Verdict],
    hint: str = "",
) -> Iterator[Verdict]:
    """Compare each node's values with the majority's. Report the keys that differ, but never their values."""
    by_node = {name: dict(read(node.host)) if node.host else {} for name, node in snapshot.control_plane.items()}
    known = {name: values for name, values in by_node.items() if values}
    for name in (name for name in by_node if name not in known):
        why = snapshot.nodes[name].error or f"the {what} could not be read"
        yield unknown(f"not checked: {why}", snapshot.nodes[name].hint or NODE_HINT, node=name)
    if not known:
        return
    majority = most_common(known.values())
    for name, values in known.items():
        differing = sorted(key for key in majority.keys() | values.keys() if majority.get(key) != values.get(key))
        if differing:
            text = f"{what} differ between this node and the others: {join(differing)}"
            yield level(text, hint or snapshot.layout.remedies.same_files, node=name)
    if all(values == majority for values in known.values()) and len(known) == len(by_node):
        yield ok(f"{what} match on {join(known)}")


ELECTED = ("kube-controller-manager", "kube-scheduler")


def leases(snapshot: Snapshot) -> dict[str, Lease]:
    """Return the most recently renewed copy of each leader lease that any node read."""
    best: dict[str, Lease] = {}
    for node in snapshot.control_plane.values():
        for name, lease in (node.host.leases if node.host else {}).items():
            if name not in best or lease.age < best[name].age:
                best[name] = lease
    return best


def holder(snapshot: Snapshot, lease: Lease) -> str:
    """Return the node that holds a lease. A holder's identity has the form `hostname_uuid`."""
    name = lease.holder.split("_", 1)[0]
    return name if name in snapshot.plan.control_plane else lease.holder


@check("controllers.lease")
def elected(snapshot: Snapshot) -> Iterator[Verdict]:
    """One controller manager and one scheduler hold the leader lease and renew it on time."""
    newest = leases(snapshot)
    for name in ELECTED:
        lease = newest.get(name)
        hint = f"On every node: {snapshot.layout.remedies.logs(name)}"
        if lease is None:
            yield unknown(f"{name}: no API server reported the leader lease", "See the api.ready check first.")
        elif not lease.holder:
            yield fail(f"{name}: no instance holds the leader lease", hint)
        elif lease.age > lease.duration:
            text = f"{name}: {holder(snapshot, lease)} holds the leader lease but last renewed it {lease.age:.0f} s ago"
            yield fail(text, hint)
        else:
            yield ok(f"{name}: {holder(snapshot, lease)} is the leader, lease renewed {max(0.0, lease.age):.0f} s ago")


@node_check("controllers.healthy", gate=("after",))
def healthy(context: NodeContext) -> Iterator[Verdict]:
    """Every controller manager and scheduler reports that it is healthy, including the standbys."""
    for name in ELECTED:
        probe, logs = context.host.probes.get(name), f"On the node: {context.remedies.logs(name)}"
        if probe is None:
            yield unknown(f"{name} was not probed", logs, about=name)
        elif probe.ok:
            yield ok(f"{name} is healthy", about=name)
        else:
            text = f"{name} is unhealthy: {probe.error or f'HTTP {probe.status}'}"
            yield fail(text, logs, about=name)


@node_check("node.manifests")
def manifests(context: NodeContext) -> Iterator[Verdict]:
    """Each control-plane static Pod has exactly one manifest. A duplicate blocks restores and upgrades."""
    for path, component in context.host.duplicate_manifests.items():
        yield warn(f"{path} also defines the {component} Pod", MOVE_DUPLICATE, about=path)
    if not context.host.duplicate_manifests:
        static = context.snapshot.layout.static_pods
        yield ok("no duplicate static Pod manifests" if static else "the control plane does not use static Pods")


@node_check("controllers.signer")
def signer(context: NodeContext) -> Iterator[Verdict]:
    """The controller manager's signing key exists. Without it, the process exits when it becomes the leader."""
    if not context.host.missing_key:
        yield ok("no required signing key is missing")
        return
    text = (
        f"signing key {context.host.missing_key} is missing: kube-controller-manager will exit if it becomes the leader"
    )
    yield warn(text, context.remedies.signer)
