"""Check the kubelets and their Node objects."""

from collections.abc import Collection, Iterator

from cpkit.health.checks import Finding, NodeContext, Verdict, check, fail, judge, node_check, ok, unknown, warn
from cpkit.health.nodes import judge_units
from cpkit.snapshot.model import KubeNode, Snapshot
from cpkit.text import join

NOT_REGISTERED = "node is not registered with the API server"
NOT_LISTED = unknown("cannot list nodes: no API server returned them", "See the api.ready check.")


def kubelet_units(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the units that every node with a kubelet needs to run Pods."""
    return snapshot.layout.kubelet_units + snapshot.network.units


@node_check("kubelet.units", scope="kubelet")
def units(context: NodeContext) -> Iterator[Verdict]:
    """The kubelet, the container runtime, kube-proxy, and the CNI plugin are running."""
    yield from judge_units(context, kubelet_units(context.snapshot))


@check("kubelet.ready")
def ready(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every node is registered, Ready, and free of resource pressure."""
    nodes = snapshot.kube_nodes
    if nodes is None:
        yield NOT_LISTED
        return
    for name in snapshot.kubelets:
        yield _ready(snapshot, name, nodes.get(name))
    for name, node in nodes.items():
        if name not in snapshot.nodes and not node.ready:
            hint = f"If the host is permanently lost: kubectl delete node {name}"
            yield warn(f"node is NotReady and not in the inventory: {node.reason}", hint, node=name)


def _ready(snapshot: Snapshot, name: str, node: KubeNode | None) -> Verdict:
    logs = f"On {name}: journalctl -u kubelet"
    if node is None:
        return fail(NOT_REGISTERED, f"{snapshot.layout.remedies.register} {logs}", node=name)
    if not node.ready and "cni " in node.reason and snapshot.network.installed_later:
        return warn("no CNI plugin is installed yet", "Install one: cluster_pod_network is set to none.", node=name)
    if not node.ready:
        return fail(f"node is NotReady: {node.reason}", f"See: kubectl describe node {name}. {logs}", node=name)
    if why := misregistered(snapshot, name):
        return fail(why, "Run cpkit reconfigure. It restarts the Pods that have unreachable addresses.", node=name)
    if node.pressure:
        return warn(f"node reports {join(node.pressure)}", f"See: kubectl describe node {name}", node=name)
    if name in snapshot.plan.control_plane and not node.labelled:
        return warn(
            "node lacks the control-plane label, which CoreDNS needs to run on it",
            snapshot.layout.remedies.label,
            node=name,
        )
    return ok("node is Ready", node=name)


def misregistered(snapshot: Snapshot, name: str) -> str:
    """Return why a running kubelet must register again, such as a deleted or restored Node object, or ""."""
    host, nodes = snapshot.nodes[name].host, snapshot.kube_nodes
    if nodes is None or host is None or "kubelet" not in host.units or not host.units["kubelet"].running:
        return ""
    if name not in nodes:
        return NOT_REGISTERED
    node = nodes[name]
    if not snapshot.network.managed:
        return ""
    if node.pod_range != host.pod_range:
        return f"Pod CIDR is {host.pod_range or 'unset'} on the host but {node.pod_range or 'unset'} in the Node object"
    if not node.announced:
        return f"{snapshot.network.name} has not announced this node, so other nodes cannot reach its Pods"
    return ""


@check("kubelet.version")
def versions(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every kubelet runs the version that the inventory specifies."""
    wanted, nodes = snapshot.plan.kubernetes, snapshot.kube_nodes
    if nodes is None:
        yield NOT_LISTED
        return
    differing = {name: node.version for name, node in nodes.items() if node.version != wanted}
    for name, version in differing.items():
        yield warn(f"running kubelet {version}; the inventory specifies {wanted}", "Finish the upgrade.", node=name)
    if not differing:
        yield ok(f"Kubernetes {wanted}")


@check("kubelet.schedulable")
def schedulable(snapshot: Snapshot) -> Iterator[Verdict]:
    """No node is cordoned."""
    nodes = snapshot.kube_nodes
    if nodes is None:
        yield NOT_LISTED
        return
    cordoned = {name: node for name, node in nodes.items() if node.cordoned}
    for name, node in cordoned.items():
        if node.drained:
            hint = "If no run is in progress, one was interrupted. Run the same command again to uncordon the node."
            yield warn("cpkit cordoned the node for a change", hint, node=name)
        else:
            yield warn(
                "node is cordoned and gets no new Pods", f"After maintenance: kubectl uncordon {name}", node=name
            )
    if not cordoned:
        yield ok("no node is cordoned")


def unready_nodes(snapshot: Snapshot, names: Collection[str]) -> list[Finding]:
    """Return the findings that keep these nodes from running Pods."""
    findings = judge(snapshot, ("kubelet.units", "kubelet.ready"), nodes=names)
    return [finding for finding in findings if finding.node in names and finding.blocks]
