"""Fetch the binaries for the inventory's versions, and check that they accept its flags."""

import re
import subprocess
from collections.abc import Collection, Iterator, Mapping

from cpkit.binaries.cache import ETCD, KUBERNETES, Binary, Product, host_arch
from cpkit.binaries.cache import Target as Fetchable
from cpkit.binaries.fetch import Extras, Registries, by_name, fetch, node_targets
from cpkit.change.components import Target
from cpkit.change.refusals import Refusal
from cpkit.inventory.cluster import Cluster, Node
from cpkit.inventory.spec import ClusterSpec
from cpkit.runs.run import Listener
from cpkit.ssh import connect, fan_out

FLAGS_TIMEOUT = 20.0  # seconds for a binary to parse its flags
QUERY_TIMEOUT = 20.0
# The same test as `kubeadm__form` in role kubeadm.
FIND_PACKAGE = (
    "dpkg-query --show --showformat='${db:Status-Status}' kubeadm | grep -qx installed || rpm --query kubeadm"
)


def refuse_flags(cluster: Cluster, target: Target, binaries: Mapping[str, Binary]) -> Iterator[Refusal]:
    """Refuse inventory flags and feature gates that the target's binaries reject.

    A binary parses its flags before it prints its version, so `--version` checks them without starting anything.
    """
    for component, flags in extra_flags(cluster, target).items():
        command = [str(binaries[component].path), *(f"--{name}={value}" for name, value in flags.items()), "--version"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=FLAGS_TIMEOUT, check=False)
        if result.returncode:
            hint = f"Check {component.replace('-', '_')}_extra_args"
            text = f"{component} {target.of(component)} rejects the inventory's flags: {_error_line(result.stderr)}"
            yield Refusal("flags", text, f"{hint}." if component == "etcd" else f"{hint} and cluster_feature_gates.")


def extra_flags(cluster: Cluster, target: Target) -> dict[str, Mapping[str, str]]:
    """Map each component to the flags that the inventory and version emulation add to cpkit's own."""
    spec = cluster.spec
    gates = ",".join(f"{name}={str(on).lower()}" for name, on in sorted(spec.cluster_feature_gates.items()))
    shared = {"feature-gates": gates} if gates else {}
    shared |= {"emulated-version": target.emulates} if target.emulates else {}
    flags: dict[str, Mapping[str, str]] = {
        "etcd": spec.etcd_extra_args,
        "kube-apiserver": shared | spec.kube_apiserver_extra_args,
        "kube-controller-manager": shared | spec.kube_controller_manager_extra_args,
        "kube-scheduler": shared | spec.kube_scheduler_extra_args,
    }
    return {component: values for component, values in flags.items() if values}


def _error_line(text: str) -> str:
    """Extract the error message from the usage text around it."""
    if match := re.search(r'err="(.*)"', text):
        return match[1]
    lines = [line.strip().removeprefix("Error: ") for line in text.splitlines() if line.strip()]
    words = ("flag provided", "invalid", "unknown")
    return next((line for line in lines if line.startswith(words)), lines[-1] if lines else "no reason given")


def wanted_binaries(spec: ClusterSpec, target: Target | None = None) -> tuple[Fetchable, ...]:
    """List the binaries that nodes need for the inventory's versions, or for a target's."""
    versions = target or Target(spec.kubernetes, spec.etcd)
    if not spec.layout.managed:  # cpkit installs neither their runtime nor their add-ons
        return Fetchable(KUBERNETES, versions.kubernetes, host_arch()), Fetchable(ETCD, versions.etcd, host_arch())
    extras = Extras(spec.own_runtime, spec.cluster_metrics_server, spec.containerd_images, spec.network.products)
    return node_targets(versions.kubernetes, versions.etcd, extras)


def fetch_binaries(
    cluster: Cluster,
    listener: Listener,
    target: Target | None = None,
    *,
    only: Collection[Product] | None = None,
    without: Collection[Product] = (),
) -> dict[str, Binary]:
    """Fetch what the nodes need into the cache. `only` and `without` limit that to what a command uses."""
    spec = cluster.spec
    registries = Registries(spec.containerd_registry_cas, spec.containerd_registry_logins)
    return by_name(
        fetch(wanted, source=spec.artifacts_source, progress=listener, registries=registries)
        for wanted in wanted_binaries(spec, target)
        if (only is None or wanted.product in only) and wanted.product not in without
    )


def fetch_for_upgrade(cluster: Cluster, listener: Listener, target: Target) -> None:
    """Fetch a target's binaries. kubeadm pulls its own images, and nodes that use packages get new packages."""
    if cluster.layout.managed:
        fetch_binaries(cluster, listener, target)
        return
    packaged = fan_out((*cluster.control_plane, *cluster.workers), _has_kubeadm_package, deadline=2 * QUERY_TIMEOUT)
    if not all(answer is True for answer in packaged.values()):
        fetch_binaries(cluster, listener, target, only=[KUBERNETES])


def _has_kubeadm_package(node: Node) -> bool:
    with connect(node) as connection:
        return not connection.run(["sh", "-c", FIND_PACKAGE], timeout=QUERY_TIMEOUT).rc
