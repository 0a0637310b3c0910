"""Delete old backups."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta

from cpkit.backup.archive import Manifest
from cpkit.backup.catalog import Trust, delete_backup, read_catalog
from cpkit.backup.retention import Retention, apply_retention, interrupted_uploads
from cpkit.backup.store import Store
from cpkit.errors import UsageError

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
