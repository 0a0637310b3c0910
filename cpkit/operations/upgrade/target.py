"""Choose the target versions of an upgrade, a finalization, or a rollback."""

from cpkit.change.components import (
    Target,
    allowed_downgrade,
    component_on_node,
    emulated_minor,
    running_kubernetes,
    running_versions,
)
from cpkit.errors import Refused, UsageError
from cpkit.inventory.spec import ClusterSpec
from cpkit.layout.model import KUBERNETES
from cpkit.snapshot.model import Snapshot
from cpkit.versions import AUTO, Version, version_table


def upgrade_target(
    spec: ClusterSpec, snapshot: Snapshot, *, to: str = "", etcd: str = "", rollback_safe: bool = False
) -> Target:
    """Choose versions from the options, then from the inventory, then from cpkit's version table.

    Unless the user sets its version, etcd is never downgraded, and a rollback-safe upgrade leaves it unchanged. For
    example, with Kubernetes 1.36.3 and etcd 3.6.16 running, and etcd 3.7.3 as the default for 1.37:

        --to 1.37.2                        Kubernetes 1.37.2, etcd 3.7.3
        --to 1.37.2 --rollback-safe        Kubernetes 1.37.2 as 1.36, etcd 3.6.16
        --to 1.37.2 --etcd-version 3.6.16  Kubernetes 1.37.2, etcd 3.6.16
    """
    kubernetes = version_table().meant(to) if to else spec.kubernetes
    if spec.layout.upgrade.by_kubeadm:
        if etcd or rollback_safe:
            hint = "kubeadm chooses the etcd version, and its upgrades can be undone only by restoring a backup."
            raise UsageError("--etcd-version and --rollback-safe are not supported for kubeadm clusters", hint=hint)
        return Target(kubernetes, max(running_versions(snapshot, "etcd"), default=spec.etcd))
    emulates = _choose_emulation(snapshot, kubernetes, rollback_safe=rollback_safe)
    running = running_versions(snapshot, "etcd")
    if etcd or spec.cluster_etcd_version not in {AUTO, ""}:
        chosen = Version.parse(etcd or spec.cluster_etcd_version)
    elif emulates and running:
        chosen = max(running)
    else:
        chosen = max([version_table().etcd(kubernetes), *running])
    return Target(kubernetes, _require_supported_etcd(chosen, kubernetes), emulates)


def _choose_emulation(snapshot: Snapshot, kubernetes: Version, *, rollback_safe: bool) -> str:
    """Keep emulating during a patch upgrade; a new rollback-safe upgrade emulates the running minor version."""
    emulated = emulated_minor(snapshot)
    if emulated and any(one.series == kubernetes.series for one in running_versions(snapshot, KUBERNETES[0])):
        return emulated
    if not rollback_safe:
        return ""
    lowest = min(running_kubernetes(snapshot))
    if lowest.minor >= kubernetes.minor:
        raise UsageError(
            f"--rollback-safe applies only to minor upgrades, and the cluster already runs Kubernetes {lowest}",
            hint="A patch upgrade can always be rolled back: cpkit upgrade rollback",
        )
    return lowest.series


def _require_supported_etcd(etcd: Version, kubernetes: Version) -> Version:
    row = version_table().minor(kubernetes)
    if etcd < row.etcd_floor:
        raise UsageError(
            f"etcd {etcd} is older than {row.etcd_floor}, the oldest supported with Kubernetes {kubernetes.series}",
            hint=f"Choose a newer one with --etcd-version, for example {row.etcd}.",
        )
    return etcd


def finalize_target(spec: ClusterSpec, snapshot: Snapshot) -> Target:
    """Return the running version without emulation. All nodes must run the same version."""
    versions = set(running_kubernetes(snapshot))
    if not emulated_minor(snapshot) and not spec.cluster_emulated_version:
        raise Refused(
            "nothing to finalize: no component emulates an older minor version", hint="See: cpkit upgrade plan"
        )
    if len(versions) > 1:
        raise Refused(
            f"not all components run the same version yet: {', '.join(map(str, sorted(versions)))}",
            hint=f"Finish the upgrade first: cpkit upgrade rolling --to {max(versions)} --rollback-safe\n"
            "  Or roll it back: cpkit upgrade rollback",
        )
    return Target(max(versions), max(running_versions(snapshot, "etcd")), verb="Finalize")


def rollback_target(spec: ClusterSpec, snapshot: Snapshot, *, to: str = "", etcd: str = "") -> Target:
    """Return the previous versions: the emulated minor version if there is one, or else the previous patch."""
    now = max(running_kubernetes(snapshot))
    kubernetes = version_table().meant(to) if to else _previous_kubernetes(spec, snapshot, now)
    chosen = Version.parse(etcd) if etcd else _previous_etcd(spec, snapshot, now, kubernetes)
    return Target(kubernetes, _require_supported_etcd(chosen, kubernetes), verb="Roll back")


def _previous_kubernetes(spec: ClusterSpec, snapshot: Snapshot, now: Version) -> Version:
    emulated = emulated_minor(snapshot)
    if now < spec.kubernetes and not emulated:
        return now  # every node was rolled back; only the inventory is left to write
    series = emulated or now.series
    known = [*_versions_before(snapshot, KUBERNETES[0]), *running_versions(snapshot, KUBERNETES[0])]
    earlier = [version for version in known if version.series == series and version < now]
    if not earlier:
        raise UsageError(
            f"no node records an upgrade from a Kubernetes {series} release older than {now}",
            hint=f"Specify the version: cpkit upgrade rollback --to {series}.x",
        )
    return max(earlier)


def _previous_etcd(spec: ClusterSpec, snapshot: Snapshot, now: Version, kubernetes: Version) -> Version:
    """Keep the running etcd, unless Kubernetes returns to a minor version whose default etcd is an older minor."""
    default, running = version_table().etcd(kubernetes), running_versions(snapshot, "etcd")
    newest = max(running, default=default)
    by_a_minor = kubernetes.series != max(now, spec.kubernetes).series or allowed_downgrade(snapshot)
    if newest.minor <= default.minor or not by_a_minor:
        return newest
    known = [*_versions_before(snapshot, "etcd"), *running]
    return max((version for version in known if version.series == default.series), default=default)


def _versions_before(snapshot: Snapshot, component: str) -> list[Version]:
    """List the versions that the nodes were upgraded from."""
    before = (component_on_node(snapshot, node, component).before for node in snapshot.control_plane)
    return [Version.parse(version) for version in before if version]


def upgrade_chain(snapshot: Snapshot, target: Target) -> tuple[Target, ...]:
    """List one target per minor version. Intermediate ones use the patch release in cpkit's version table."""
    lowest = min(running_versions(snapshot, *KUBERNETES), default=target.kubernetes)
    minors = [f"{lowest.major}.{number}" for number in range(lowest.minor + 1, target.kubernetes.minor)]
    table = version_table().minors
    if target.back or not minors or any(minor not in table for minor in minors):
        return (target,)
    if target.emulates:
        raise UsageError(
            f"--rollback-safe cannot skip minor versions, as an upgrade from {lowest} to {target.kubernetes} would",
            hint=f"Start with: cpkit upgrade rolling --to {minors[0]} --rollback-safe. Then finalize it.",
        )
    running = max(running_versions(snapshot, "etcd"), default=target.etcd)
    between = (Target(table[minor].kubernetes, max(running, min(table[minor].etcd, target.etcd))) for minor in minors)
    return (*between, target)


def inventory_versions(spec: ClusterSpec, target: Target) -> dict[str, str]:
    """Return the inventory variables that must change to select the target."""
    wanted = {}
    if spec.kubernetes != target.kubernetes:
        wanted["cluster_kubernetes_version"] = str(target.kubernetes)
    if spec.cluster_emulated_version != target.emulates:
        wanted["cluster_emulated_version"] = target.emulates
    if spec.model_copy(update=wanted).etcd != target.etcd:
        # An explicit version would pin etcd in later upgrades, which the user did not ask for.
        follows = not spec.cluster_etcd_version and version_table().etcd(target.kubernetes) == target.etcd
        wanted["cluster_etcd_version"] = AUTO if follows else str(target.etcd)
    return wanted
