"""The versions that an upgrade, its end or a rollback leads to."""

from cpkit.change.components import (
    KUBERNETES,
    Target,
    allowed_downgrade,
    component_on_node,
    emulated_minor,
    running_kubernetes,
    running_versions,
)
from cpkit.errors import Refused, UsageError
from cpkit.inventory.spec import ClusterSpec
from cpkit.snapshot.model import Snapshot
from cpkit.versions import AUTO, Version, version_table


def upgrade_target(
    spec: ClusterSpec, snapshot: Snapshot, *, to: str = "", etcd: str = "", rollback_safe: bool = False
) -> Target:
    """The versions the user named, else those of the inventory, else those of the table.

    Unless it is named, etcd is never downgraded, and not upgraded either where the upgrade can be rolled back. With
    Kubernetes 1.36.3 and etcd 3.6.16 running, and a table that has 3.7.3 for 1.37:

        --to 1.37.2                        Kubernetes 1.37.2, etcd 3.7.3
        --to 1.37.2 --rollback-safe        Kubernetes 1.37.2 as 1.36, etcd 3.6.16
        --to 1.37.2 --etcd-version 3.6.16  Kubernetes 1.37.2, etcd 3.6.16
    """
    kubernetes = version_table().meant(to) if to else spec.kubernetes
    if spec.cluster_layout == "kubeadm":
        if etcd or rollback_safe:
            hint = "It comes with an etcd of its own, and goes back only by a backup."
            raise UsageError("kubeadm knows neither --etcd-version nor --rollback-safe", hint=hint)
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
    """An upgrade that is not finalized stays so within its minor; a new one emulates the minor that runs."""
    emulated = emulated_minor(snapshot)
    if emulated and any(each.series == kubernetes.series for each in running_versions(snapshot, KUBERNETES[0])):
        return emulated
    if not rollback_safe:
        return ""
    lowest = min(running_kubernetes(snapshot))
    if lowest.minor >= kubernetes.minor:
        raise UsageError(
            f"--rollback-safe is for a new minor, and Kubernetes {lowest} runs already",
            hint="A patch can always be rolled back: cpkit upgrade rollback",
        )
    return lowest.series


def _require_supported_etcd(etcd: Version, kubernetes: Version) -> Version:
    row = version_table().minor(kubernetes)
    if etcd < row.etcd_floor:
        raise UsageError(
            f"etcd {etcd} is older than {row.etcd_floor}, the oldest supported with Kubernetes {kubernetes.series}",
            hint=f"Name another one with --etcd-version, for example {row.etcd}.",
        )
    return etcd


def finalize_target(spec: ClusterSpec, snapshot: Snapshot) -> Target:
    """The running version without emulation; Refused unless all nodes run one version."""
    versions = set(running_kubernetes(snapshot))
    if not emulated_minor(snapshot) and not spec.cluster_emulated_version:
        raise Refused("nothing to finalize: no component emulates an older minor", hint="See: cpkit upgrade plan")
    if len(versions) > 1:
        raise Refused(
            f"not all components run the same version yet: {', '.join(map(str, sorted(versions)))}",
            hint=f"First finish the upgrade: cpkit upgrade rolling --to {max(versions)} --rollback-safe\n"
            "  Or roll it back: cpkit upgrade rollback",
        )
    return Target(max(versions), max(running_versions(snapshot, "etcd")), verb="Finalize")


def rollback_target(spec: ClusterSpec, snapshot: Snapshot, *, to: str = "", etcd: str = "") -> Target:
    """The versions that ran before: of the emulated minor if an upgrade is not finalized, else the patch before."""
    now = max(running_kubernetes(snapshot))
    kubernetes = version_table().meant(to) if to else _previous_kubernetes(spec, snapshot, now)
    chosen = Version.parse(etcd) if etcd else _previous_etcd(spec, snapshot, now, kubernetes)
    return Target(kubernetes, _require_supported_etcd(chosen, kubernetes), verb="Roll back")


def _previous_kubernetes(spec: ClusterSpec, snapshot: Snapshot, now: Version) -> Version:
    emulated = emulated_minor(snapshot)
    if now < spec.kubernetes and not emulated:
        return now  # every node was rolled back; only the inventory is left to write
    series = emulated or now.series
    seen = [*_versions_before(snapshot, KUBERNETES[0]), *running_versions(snapshot, KUBERNETES[0])]
    earlier = [each for each in seen if each.series == series and each < now]
    if not earlier:
        raise UsageError(
            f"no node was upgraded from a Kubernetes {series} older than {now}",
            hint=f"Name the version: cpkit upgrade rollback --to {series}.x",
        )
    return max(earlier)


def _previous_etcd(spec: ClusterSpec, snapshot: Snapshot, now: Version, kubernetes: Version) -> Version:
    """The running etcd, unless Kubernetes goes back by a minor that came with an older minor of etcd."""
    default, running = version_table().etcd(kubernetes), running_versions(snapshot, "etcd")
    newest = max(running, default=default)
    by_a_minor = kubernetes.series != max(now, spec.kubernetes).series or allowed_downgrade(snapshot)
    if newest.minor <= default.minor or not by_a_minor:
        return newest
    seen = [*_versions_before(snapshot, "etcd"), *running]
    return max((each for each in seen if each.series == default.series), default=default)


def _versions_before(snapshot: Snapshot, component: str) -> list[Version]:
    """The versions that nodes were upgraded from."""
    before = (component_on_node(snapshot, node, component).before for node in snapshot.control_plane)
    return [Version.parse(version) for version in before if version]


def upgrade_chain(snapshot: Snapshot, target: Target) -> tuple[Target, ...]:
    """The steps to a target, one minor each: those in between by the patch that the table names."""
    lowest = min(running_versions(snapshot, *KUBERNETES), default=target.kubernetes)
    minors = [f"{lowest.major}.{number}" for number in range(lowest.minor + 1, target.kubernetes.minor)]
    table = version_table().minors
    if target.back or not minors or any(minor not in table for minor in minors):
        return (target,)
    if target.emulates:
        raise UsageError(
            f"--rollback-safe goes one minor, and {lowest} to {target.kubernetes} are {len(minors) + 1}",
            hint=f"First: cpkit upgrade rolling --to {minors[0]} --rollback-safe, and finalize it.",
        )
    running = max(running_versions(snapshot, "etcd"), default=target.etcd)
    between = (Target(table[each].kubernetes, max(running, min(table[each].etcd, target.etcd))) for each in minors)
    return (*between, target)


def inventory_versions(spec: ClusterSpec, target: Target) -> dict[str, str]:
    """The variables that the inventory needs so that it asks for the target."""
    wanted = {}
    if spec.kubernetes != target.kubernetes:
        wanted["cluster_kubernetes_version"] = str(target.kubernetes)
    if spec.cluster_emulated_version != target.emulates:
        wanted["cluster_emulated_version"] = target.emulates
    if spec.model_copy(update=wanted).etcd != target.etcd:
        # A version that is written there holds etcd back in later upgrades, which nobody has asked for.
        follows = not spec.cluster_etcd_version and version_table().etcd(target.kubernetes) == target.etcd
        wanted["cluster_etcd_version"] = AUTO if follows else str(target.etcd)
    return wanted
