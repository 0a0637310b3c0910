"""Check API servers and controllers."""

from collections.abc import Callable, Iterator, Mapping

from cpkit.health.checks import NODE_HINT, NodeSeen, Verdict, check, fail, most_common, node_check, ok, unknown, warn
from cpkit.layout.remedies import MOVE_DUPLICATE
from cpkit.snapshot.model import Host, IssuerAnswer, Lease, Snapshot
from cpkit.text import join

COMPONENTS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
BUNDLES = ("/etc/kubernetes/pki/ca.crt", "/etc/kubernetes/pki/front-proxy-ca.crt", "/etc/kubernetes/pki/etcd/ca.crt")


@node_check("api.ready", gate=("before", "after"))
def ready(seen: NodeSeen) -> Iterator[Verdict]:
    """Every API server reports that it is ready."""
    probe, logs = seen.host.probes.get("readyz"), f"On the node: {seen.snapshot.layout.remedies.logs('kube-apiserver')}"
    if probe is None:
        yield unknown(f"API server readiness is unknown: {seen.host.missing.get('probes:readyz', 'not probed')}", logs)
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
    yield from _not_led_back(snapshot, where)


HAIRPIN = (
    "Your load balancer must support hairpin traffic from a control-plane node back to itself. Turn off client IP\n"
    "  preservation (as on AWS), or map the endpoint's name to the node itself in each such node's /etc/hosts."
)


def _not_led_back(snapshot: Snapshot, where: str) -> Iterator[Verdict]:
    """Nodes whose own API server is ready, and whose kubelet does not always reach one through the endpoint."""
    hosts = {name: node.host.probes for name, node in snapshot.kubelets.items() if node.host}
    reached = [snapshot.endpoint, *(probes.get("endpoint") for probes in hosts.values())]
    if not any(probe and probe.ok for probe in reached):
        return  # it is the endpoint that is down
    for name, probes in hosts.items():
        own, through = probes.get("readyz"), probes.get("endpoint")
        if own and own.ok and through and not through.ok:
            why = through.error or f"HTTP {through.status}"
            text = f"some requests from this node to API endpoint {where} fail: {why}"
            hint = f"Check the route from the node to {where}." if snapshot.plan.load_balancers else HAIRPIN
            yield fail(text, hint, node=name)


@node_check("api.version")
def versions(seen: NodeSeen) -> Iterator[Verdict]:
    """Every control-plane component runs the inventory's version, and would keep it after a restart."""
    wanted, found = seen.snapshot.plan.kubernetes, seen.host.components
    idle = [name for name in COMPONENTS if name not in found or not found[name].running]
    odd = {name: found[name].running for name in COMPONENTS if name not in idle and found[name].running != wanted}
    staged = [name for name in COMPONENTS if name in found and found[name].selected not in {found[name].running, ""}]
    if idle:
        yield unknown(f"the version of {join(idle)} is unknown", "Start the component: only a running one reports it.")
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
    acting: dict[str, list[str]] = {}
    others, known = [], False
    for name, node in snapshot.control_plane.items():
        for component, found in (node.host.components if node.host else {}).items():
            if component not in COMPONENTS or not found.running:
                continue
            known = True
            if found.emulates:
                acting.setdefault(f"{found.running} emulates {found.emulates}", []).append(name)
            if found.emulates != wanted or found.would_emulate != found.emulates:
                others.append(f"{component} on {name}")
    if acting:
        told = join(f"{version} on {join(dict.fromkeys(nodes))}" for version, nodes in acting.items())
        hint = "Finalize it: cpkit upgrade finalize. Or roll it back: cpkit upgrade rollback"
        yield warn(f"the upgrade is not finalized: Kubernetes {told}", hint)
    if others and (wanted or acting):
        asked = f"cluster_emulated_version is {wanted or 'not set'}"
        hint = "To finish an interrupted upgrade, run the same command again."
        yield warn(f"{asked}, which does not match {join(others)}", hint)
    if not known:
        yield unknown("no component reported its emulated version", NODE_HINT)
    elif not acting and not wanted:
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
    yield from _alike(snapshot, _only(BUNDLES), "CA bundles", level=warn)


@check("api.encryption")
def encryption(snapshot: Snapshot) -> Iterator[Verdict]:
    """All API servers encrypt Secrets with the same configuration."""
    read, hint = _only(("/etc/kubernetes/encryption.yaml",)), snapshot.layout.remedies.same_encryption
    yield from _alike(snapshot, read, "encryption configurations", level=fail, hint=hint)


@check("api.tokens")
def tokens(snapshot: Snapshot) -> Iterator[Verdict]:
    """All API servers verify service account tokens with the same key."""
    yield from _alike(snapshot, _only(("/etc/kubernetes/pki/sa.pub",)), "service account keys", level=fail)


def issuer_problems(node: str, answers: Mapping[str, IssuerAnswer]) -> Iterator[Verdict]:
    """What keeps people from logging in at a node's API server; a failure where the inventory is wrong."""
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
    found = [each._replace(level="warn") for name in answers for each in issuer_problems(name, answers[name])]
    asked = sorted({url for each in answers.values() for url in each})
    yield from found or [ok(f"reachable OIDC issuers: {join(asked)}" if asked else "no OIDC issuers were queried")]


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
    """Compare what each node shows to what most nodes show, naming the keys that differ and never their values."""
    shown = {name: dict(read(node.host)) if node.host else {} for name, node in snapshot.control_plane.items()}
    known = {name: values for name, values in shown.items() if values}
    for name in (name for name in shown if name not in known):
        why = snapshot.nodes[name].error or f"the {what} could not be read"
        yield unknown(f"not checked: {why}", snapshot.nodes[name].hint or NODE_HINT, node=name)
    if not known:
        return
    most = most_common(known.values())
    for name, values in known.items():
        odd = sorted(key for key in most.keys() | values.keys() if most.get(key) != values.get(key))
        if odd:
            text = f"{what} differ between this node and the others: {join(odd)}"
            yield level(text, hint or snapshot.layout.remedies.same_files, node=name)
    if all(values == most for values in known.values()) and len(known) == len(shown):
        yield ok(f"{what} match on {join(known)}")


ELECTED = ("kube-controller-manager", "kube-scheduler")


def leases(snapshot: Snapshot) -> dict[str, Lease]:
    """The freshest view of each election that any node had."""
    best: dict[str, Lease] = {}
    for node in snapshot.control_plane.values():
        for name, lease in (node.host.leases if node.host else {}).items():
            if name not in best or lease.age < best[name].age:
                best[name] = lease
    return best


def holder(snapshot: Snapshot, lease: Lease) -> str:
    """The node that holds an election: an identity is `hostname_uuid`."""
    name = lease.holder.split("_", 1)[0]
    return name if name in snapshot.plan.control_plane else lease.holder


@check("controllers.lease")
def elected(snapshot: Snapshot) -> Iterator[Verdict]:
    """One controller manager and one scheduler hold the leader lease and renew it on time."""
    seen = leases(snapshot)
    for name in ELECTED:
        lease = seen.get(name)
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
def healthy(seen: NodeSeen) -> Iterator[Verdict]:
    """Every controller manager and scheduler reports that it is healthy, including the standbys."""
    for name in ELECTED:
        probe, logs = seen.host.probes.get(name), f"On the node: {seen.snapshot.layout.remedies.logs(name)}"
        if probe is None:
            yield unknown(f"{name} was not probed", logs, about=name)
        elif probe.ok:
            yield ok(f"{name} is healthy", about=name)
        else:
            text = f"{name} is unhealthy: {probe.error or f'HTTP {probe.status}'}"
            yield fail(text, logs, about=name)


@node_check("node.manifests")
def manifests(seen: NodeSeen) -> Iterator[Verdict]:
    """Each control-plane static Pod has exactly one manifest. A duplicate blocks restores and upgrades."""
    for path, component in seen.host.duplicate_manifests.items():
        yield warn(f"{path} also defines the {component} Pod", MOVE_DUPLICATE, about=path)
    if not seen.host.duplicate_manifests:
        static = seen.snapshot.layout.static_pods
        yield ok("no duplicate static Pod manifests" if static else "the control plane does not use static Pods")


@node_check("controllers.signer")
def signer(seen: NodeSeen) -> Iterator[Verdict]:
    """The controller manager's signing key exists. Without it, the process exits when it becomes the leader."""
    if not seen.host.missing_key:
        yield ok("no required signing key is missing")
        return
    text = f"signing key {seen.host.missing_key} is missing: kube-controller-manager will exit if it becomes the leader"
    yield warn(text, seen.snapshot.layout.remedies.signer)
