"""Decide which backups a retention policy keeps, and delete the others."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cpkit.backup.archive import Manifest, parse_name
from cpkit.backup.catalog import Trust, delete_backup, newest_first, read_catalog
from cpkit.backup.store import Store
from cpkit.errors import UsageError


@dataclass(frozen=True)
class Retention:
    """How many backups to keep: the newest ones, and the newest of each day, week, and month."""

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    @property
    def keeps_nothing(self) -> bool:
        return not (self.last or self.daily or self.weekly or self.monthly)


PERIODS = {"daily": "%Y-%m-%d", "weekly": "%G-W%V", "monthly": "%Y-%m"}


def reasons_to_keep(backups: Iterable[Manifest], retention: Retention) -> list[tuple[Manifest, list[str]]]:
    """List backups, newest first, with the reasons to keep each.

    The newest backup and the newest backup that passed a drill are always kept.
    """
    ordered = newest_first(backups)
    reasons: dict[str, list[str]] = {backup.name: [] for backup in ordered}

    def keep(kept: Sequence[Manifest], reason: str) -> None:
        for backup in kept:
            reasons[backup.name].append(reason)

    keep(ordered[: retention.last], "last")
    for rule, period in PERIODS.items():
        newest: dict[str, Manifest] = {}
        for backup in ordered:
            newest.setdefault(backup.created.astimezone(UTC).strftime(period), backup)
        keep([newest[name] for name in sorted(newest, reverse=True)[: getattr(retention, rule)]], rule)
    keep(ordered[:1], "newest")
    keep([backup for backup in ordered if backup.proven][:1], "newest drilled")
    return [(backup, reasons[backup.name]) for backup in ordered]


def apply_retention(
    backups: Sequence[Manifest], retention: Retention, trust: Trust
) -> list[tuple[Manifest, list[str]]]:
    """List backups with the reasons to keep each, the trusted ones first. Only trusted backups displace others.

    Each untrusted backup competes with the trusted ones alone. So the unsigned backups of earlier releases age out as
    signed ones are taken, and a forged backup cannot push them out either.
    """
    trusted = [backup for backup in backups if trust.accepts(backup)]
    decisions = reasons_to_keep(trusted, retention)
    for backup in backups:
        if not trust.accepts(backup):
            decisions += [pair for pair in reasons_to_keep([*trusted, backup], retention) if pair[0] is backup]
    return decisions


def interrupted_uploads(leftovers: Iterable[str], now: datetime, age: timedelta) -> tuple[str, ...]:
    """Select the leftovers that are too old to belong to a backup in progress."""
    return tuple(name for name in leftovers if (parsed := parse_name(name)) and now - parsed.created > age)


UPLOAD_TIMEOUT = timedelta(hours=24)  # a newer partial upload may belong to a backup in progress


@dataclass(frozen=True)
class PrunePlan:
    backups: list[tuple[Manifest, list[str]]]  # every backup with the reasons to keep it
    leftovers: tuple[str, ...]  # files from interrupted uploads, which are deleted
    uploads: tuple[str, ...]  # files from uploads that may still be in progress
    broken: tuple[str, ...]

    @property
    def deleted(self) -> list[Manifest]:
        return [backup for backup, reasons in self.backups if not reasons]


def plan_prune(store: Store, cluster: str, retention: Retention, at: datetime, trust: Trust = Trust()) -> PrunePlan:  # noqa: B008 - frozen
    """Apply the retention rules to each cluster's backups separately. Rules that keep nothing are refused.

    Clusters with the same name are told apart by their endpoints.
    """
    if retention.keeps_nothing:
        raise UsageError(
            "no retention rule is set, so nothing was deleted",
            hint="Pass --keep-last N or another --keep option, or set backup_keep_last in the inventory.",
        )
    catalog = read_catalog(store, cluster)
    trusted = [backup for backup in catalog.backups if trust.accepts(backup)]
    clusters: dict[tuple[str, str], list[Manifest]] = {}
    for backup in catalog.backups:
        clusters.setdefault((backup.cluster, _endpoint(backup, trusted)), []).append(backup)
    backups = [decision for same in clusters.values() for decision in apply_retention(same, retention, trust)]
    old = interrupted_uploads(catalog.leftovers, at, UPLOAD_TIMEOUT)
    return PrunePlan(backups, old, tuple(name for name in catalog.leftovers if name not in old), catalog.broken)


def _endpoint(backup: Manifest, others: Iterable[Manifest]) -> str:
    """Return a backup's cluster endpoint. Schema 1 manifests lack it, so use other backups of the same nodes."""
    same = (other for other in others if other.cluster == backup.cluster and other.nodes.items() & backup.nodes.items())
    return backup.endpoint or next((other.endpoint for other in same if other.endpoint), "")


def prune_backups(store: Store, plan: PrunePlan, say: Callable[[str], None]) -> None:
    """Delete backups oldest first, so that an interruption leaves the newer ones."""
    for backup in reversed(plan.deleted):
        delete_backup(store, backup)
        say(f"deleted {backup.name}")
    for name in plan.leftovers:
        store.delete(name)
        say(f"deleted {name}, left over from an interrupted upload")
