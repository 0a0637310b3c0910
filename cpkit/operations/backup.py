"""Delete old backups."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta

from cpkit.backup.archive import Manifest
from cpkit.backup.catalog import Trust, delete_backup, read_catalog
from cpkit.backup.retention import Retention, apply_retention, interrupted_uploads
from cpkit.backup.store import Store
from cpkit.errors import UsageError

UPLOAD_TIMEOUT = timedelta(hours=24)  # a younger leftover may belong to a backup that is being taken


@dataclass(frozen=True)
class PrunePlan:
    backups: list[tuple[Manifest, list[str]]]  # with the reasons to keep each
    leftovers: tuple[str, ...]  # to delete
    uploads: tuple[str, ...]  # that may still be under way
    broken: tuple[str, ...]

    @property
    def deleted(self) -> list[Manifest]:
        return [backup for backup, reasons in self.backups if not reasons]


def plan_prune(store: Store, cluster: str, retention: Retention, at: datetime, trust: Trust = Trust()) -> PrunePlan:  # noqa: B008 - frozen
    """Apply the same rules to each cluster's backups; rules that keep nothing are refused.

    Two clusters that were given the same name have different endpoints.
    """
    if retention.keeps_nothing:
        raise UsageError(
            "no rule says what to keep, so nothing is deleted",
            hint="Pass --keep-last N and the like, or set backup_keep_last in the inventory.",
        )
    found = read_catalog(store, cluster)
    trusted = [backup for backup in found.backups if trust.accepts(backup)]
    clusters: dict[tuple[str, str], list[Manifest]] = {}
    for each in found.backups:
        clusters.setdefault((each.cluster, _endpoint(each, trusted)), []).append(each)
    backups = [decision for same in clusters.values() for decision in apply_retention(same, retention, trust)]
    old = interrupted_uploads(found.leftovers, at, UPLOAD_TIMEOUT)
    return PrunePlan(backups, old, tuple(name for name in found.leftovers if name not in old), found.broken)


def _endpoint(backup: Manifest, others: Iterable[Manifest]) -> str:
    """The endpoint of a backup's cluster; one of schema 1 names it only inside, so others with the same nodes tell."""
    same = (each for each in others if each.cluster == backup.cluster and each.nodes.items() & backup.nodes.items())
    return backup.endpoint or next((each.endpoint for each in same if each.endpoint), "")


def prune_backups(store: Store, plan: PrunePlan, say: Callable[[str], None]) -> None:
    """Delete the oldest first, so that an interruption leaves the newer ones."""
    for backup in reversed(plan.deleted):
        delete_backup(store, backup)
        say(f"deleted {backup.name}")
    for name in plan.leftovers:
        store.delete(name)
        say(f"deleted {name}, left over from an interrupted upload")
