"""Judge the container runtime: whose it is, and whether Kubernetes works with it."""

import re
from collections.abc import Iterator

from cpkit.health.checks import Verdict, check, fail, ok, unknown, warn
from cpkit.snapshot.model import Runtime, Snapshot
from cpkit.versions import Version, version_table

OWN = "Or let cpkit manage containerd with containerd_provider: cpkit"


def containerd_version(text: str) -> Version | None:
    """Read `1.7.24` or a Node's `containerd://1.7.24-k3s1`; None for another runtime, or none."""
    found = re.match(r"(?:containerd://)?v?(\d+\.\d+\.\d+)", text)
    return Version.parse(found[1]) if found else None


def too_old(found: Version | None, kubernetes: Version, *, managed: bool = True) -> Iterator[Verdict]:
    """What a version of Kubernetes has against a containerd that is to stay."""
    row = version_table().minors.get(kubernetes.series)
    if found is None or row is None:
        return
    hint = f"Install containerd {row.containerd_tested} or newer. {OWN if managed else ''}".strip()
    if found < row.containerd_floor:
        yield fail(f"containerd {found} is too old: Kubernetes {kubernetes.series} needs {row.containerd_floor}", hint)
    elif found < row.containerd_tested:
        yield warn(f"containerd {found} is not tested upstream with Kubernetes {kubernetes.series}", hint)


def other_provider(runtime: Runtime, *, own: bool) -> Iterator[Verdict]:
    """Why a machine cannot get the containerd that the inventory asks for."""
    if own and runtime.docker and not runtime.own:
        hint = (
            "Disable Docker: `systemctl disable --now docker.socket docker`. "
            "Or share its containerd with containerd_provider: system"
        )
        yield fail("Docker uses this host's containerd, which cpkit would replace", hint)
    if runtime.own and not own:
        hint = "Revert containerd_provider. Only new or reset hosts can use the system containerd."
        yield fail("the host runs cpkit-managed containerd, and an older version cannot take over its containers", hint)


def node_runtimes(snapshot: Snapshot) -> dict[str, Version]:
    """The containerd of each Node of the inventory that has one."""
    nodes = {name: node for name, node in (snapshot.kube_nodes or {}).items() if name in snapshot.nodes}
    return {name: version for name, node in nodes.items() if (version := containerd_version(node.runtime))}


def outdated_runtimes(snapshot: Snapshot, kubernetes: Version) -> dict[str, Version]:
    """The Nodes that lack the containerd which cpkit installs with a version, and the one that they have."""
    if not snapshot.plan.own_runtime:
        return {}
    wanted = version_table().minor(kubernetes).containerd
    return {name: version for name, version in node_runtimes(snapshot).items() if version != wanted}


def kept_runtimes(snapshot: Snapshot, kubernetes: Version) -> Iterator[Verdict]:
    """What a version of Kubernetes has against the containerds that are not cpkit's."""
    for name, version in () if snapshot.plan.own_runtime else node_runtimes(snapshot).items():
        for verdict in too_old(version, kubernetes, managed=snapshot.layout.managed):
            yield verdict._replace(node=name)


@check("runtime.version")
def runtimes(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every node runs cpkit-managed containerd, or a version that is tested with its Kubernetes version."""
    if snapshot.kube_nodes is None:
        yield unknown("cannot list nodes: no API server returned them", "See the api.ready check.")
        return
    kubernetes = Version.parse(snapshot.plan.kubernetes)
    found = [
        warn(f"containerd {version} is not the version that cpkit installs", "Run cpkit reconfigure.", node=name)
        for name, version in outdated_runtimes(snapshot, kubernetes).items()
    ]
    # They run, so this is no reason to call the cluster unhealthy.
    found += [each._replace(level="warn") for each in kept_runtimes(snapshot, kubernetes)]
    yield from found or [ok("no node has an outdated container runtime")]
