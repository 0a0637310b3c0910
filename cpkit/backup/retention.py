"""Decide which backups a retention policy keeps."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cpkit.backup.archive import Manifest, parse_name
from cpkit.backup.catalog import Trust, newest_first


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
