"""Rebuild a cluster that has lost quorum from its most up-to-date member."""

import time
from dataclasses import asdict, dataclass, field

from cpkit.backup.archive import Manifest
from cpkit.backup.catalog import Trust, find_backup
from cpkit.backup.keys import DecryptWith, EncryptWith
from cpkit.backup.store import open_store
from cpkit.backup.take import BackupOptions, take_backup
from cpkit.change.frame import open_change
from cpkit.health.quorum import Loss, format_loss, quorum_loss, refuse_avoidable_loss
from cpkit.inventory.cluster import Cluster
from cpkit.operations.restore.checks import RestoreOptions, cluster_without_lost
from cpkit.operations.restore.restore import RestoreResult, restore_etcd
from cpkit.runs.cluster_lock import require_unlocked
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect
from cpkit.snapshot.in_progress import restore_in_progress
from cpkit.snapshot.restore import read_restore_facts

READINGS, PAUSE = 3, 4.0  # so that a slow election is not mistaken for lost quorum


@dataclass(frozen=True)
class RecoverOptions:
    """The options of `cpkit etcd recover`."""

    location: str
    encrypt_with: EncryptWith = field(repr=False)
    decrypt_with: DecryptWith = field(repr=False)
    lost: frozenset[str] = frozenset()  # members that are permanently lost
    dry_run: bool = False
    ignore: frozenset[str] = frozenset()  # preflight checks to ignore on new hosts


def recover_quorum(
    cluster: Cluster, options: RecoverOptions, listener: Listener, *, confirm: Confirm
) -> RestoreResult | None:
    """Rebuild etcd from its most up-to-date member, or resume doing so. Return None for a dry run."""
    facts = read_restore_facts(cluster, ())
    gone = frozenset(name for name in options.lost if name in facts and facts[name].error)

    def restore(base: Manifest, ask: Confirm) -> RestoreResult:
        wanted = RestoreOptions(options.location, base, options.decrypt_with, lost=gone, ignore=options.ignore)
        return restore_etcd(cluster, wanted, listener, confirm=ask)

    if begun := restore_in_progress(facts):
        with open_store(options.location) as store:
            base = find_backup(store, begun.backup, trust=Trust(cluster.spec.backup_signers, listener.say))
        return restore(base, confirm)
    require_unlocked(cluster)
    with open_change(cluster, "etcd-recover", listener) as plays:
        with plays.step("Confirm that quorum is lost"):
            loss = _confirm_loss(cluster, listener)
            refuse_avoidable_loss(loss, options.lost)
            cluster_without_lost(cluster, gone)
        plays.run.report(loss=asdict(loss), dry_run=options.dry_run)
        plan = format_loss(loss)
        if options.dry_run:
            listener.say(plan)
            return None
        confirm(plan)
    source = loss.survivors[0].node if loss.survivors[0].index else ""  # otherwise the backup chooses one
    backup_options = BackupOptions(options.location, options.encrypt_with, source)
    taken = take_backup(cluster, backup_options, listener)

    def refuse_quorum(_: str) -> None:
        """Refuse if quorum is back, because the restore would undo newer writes."""
        quorum_loss(collect(cluster))

    return restore(taken.manifest, refuse_quorum)


def _confirm_loss(cluster: Cluster, listener: Listener) -> Loss:
    """Read the cluster several times to confirm that quorum is lost."""
    loss = quorum_loss(collect(cluster))
    for _ in range(READINGS - 1):
        listener.status(loss.words)
        time.sleep(PAUSE)
        loss = quorum_loss(collect(cluster))
    return loss
