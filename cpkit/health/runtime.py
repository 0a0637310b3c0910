"""Check who provides the container runtime, and whether its version works with Kubernetes."""

import re
from collections.abc import Iterator

from cpkit.health.checks import Verdict, check, fail, ok, unknown, warn
from cpkit.snapshot.model import Runtime, Snapshot
from cpkit.versions import Version, version_table

OWN = "Or let cpkit manage containerd with containerd_provider: cpkit"


def containerd_version(text: str) -> Version | None:
    """Parse `1.7.24` or a Node object's `containerd://1.7.24-k3s1`. Return None for any other runtime."""
    match = re.match(r"(?:containerd://)?v?(\d+\.\d+\.\d+)", text)
    return Version.parse(match[1]) if match else None


def too_old(version: Version | None, kubernetes: Version, *, managed: bool = True) -> Iterator[Verdict]:
    """Report a containerd version that is too old for a Kubernetes version, or untested with it."""
    row = version_table().minors.get(kubernetes.series)
    if version is None or row is None:
        return
    hint = f"Install containerd {row.containerd_tested} or newer. {OWN if managed else ''}".strip()
    if version < row.containerd_floor:
        yield fail(
            f"containerd {version} is too old: Kubernetes {kubernetes.series} needs {row.containerd_floor}", hint
        )
    elif version < row.containerd_tested:
        yield warn(f"containerd {version} is not tested upstream with Kubernetes {kubernetes.series}", hint)


def other_provider(runtime: Runtime, *, own: bool) -> Iterator[Verdict]:
    """Report why a host cannot switch to the containerd provider in the inventory."""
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
    """Return the containerd version of each node in the inventory that runs containerd."""
    nodes = {name: node for name, node in (snapshot.kube_nodes or {}).items() if name in snapshot.nodes}
    return {name: version for name, node in nodes.items() if (version := containerd_version(node.runtime))}


def outdated_runtimes(snapshot: Snapshot, kubernetes: Version) -> dict[str, Version]:
    """Return the nodes whose containerd differs from the one that cpkit installs, with their versions."""
    if not snapshot.plan.own_runtime:
        return {}
    wanted = version_table().minor(kubernetes).containerd
    return {name: version for name, version in node_runtimes(snapshot).items() if version != wanted}


def kept_runtimes(snapshot: Snapshot, kubernetes: Version) -> Iterator[Verdict]:
    """Report the nodes whose containerd is not managed by cpkit and is too old for a Kubernetes version."""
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
    problems = [
        warn(f"containerd {version} is not the version that cpkit installs", "Run cpkit reconfigure.", node=name)
        for name, version in outdated_runtimes(snapshot, kubernetes).items()
    ]
    # These runtimes are working, so they do not make the cluster unhealthy.
    problems += [verdict._replace(level="warn") for verdict in kept_runtimes(snapshot, kubernetes)]
    yield from problems or [ok("no node has an outdated container runtime")]
