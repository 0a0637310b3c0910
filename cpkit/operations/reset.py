"""Tear down a cluster. Its data is moved aside, not deleted."""

import time
from dataclasses import dataclass, field
from pathlib import Path

from cpkit import ansible
from cpkit.backup.keys import EncryptWith
from cpkit.backup.take import BackupOptions, take_backup
from cpkit.change.frame import open_change
from cpkit.errors import Refused, Unreachable, UsageError, require_known
from cpkit.inventory.cluster import Cluster
from cpkit.runs.cluster_lock import release_own_locks, require_unlocked
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect_until
from cpkit.snapshot.model import Snapshot
from cpkit.text import join

ASIDE = "/var/lib/cpkit/aside"  # the retire role creates a dated directory here
# What a reset leaves on the hosts, and the command that removes it.
LEFT = {
    "old data and keys": "rm -r /var/lib/cpkit, and the targets of its symlinks on other disks",
    "binaries": "rm -r /opt/cpkit",
    "images": "rm -r /var/lib/containerd /etc/containerd, unless something else uses containerd",
    "audit logs and Pod logs": "rm -r /var/log/kubernetes /var/log/pods /var/log/containers",
    "the etcd user": "userdel etcd",
    "load balancer packages": "apt-get remove haproxy keepalived",
    "Pod network rules, routes": "reboot",
}
REACHABLE_TIMEOUT = 75.0  # seconds; long enough for a busy host to respond


@dataclass(frozen=True)
class ResetOptions:
    """The options of `cpkit reset`."""

    no_backup: bool = False
    lost: frozenset[str] = frozenset()  # unreachable nodes to leave unchanged
    encrypt_with: EncryptWith = field(default=None, repr=False)
    dry_run: bool = False


@dataclass(frozen=True)
class ResetResult:
    """The outcome of a reset."""

    plan: str
    done: bool = False
    backup: str = ""
    seconds: float = 0.0
    directory: Path | None = None
    command: str = ""


def reset(cluster: Cluster, options: ResetOptions, listener: Listener, *, confirm: Confirm) -> ResetResult:
    """Stop a cluster and move its files aside. The same command resumes an interrupted run."""
    ansible.program()
    require_known(options.lost, [node.name for node in cluster.nodes], "a node in the inventory")
    require_unlocked(cluster)
    snapshot = collect_until(cluster, lambda state: not _unreachable_nodes(state, options), timeout=REACHABLE_TIMEOUT)
    if unreachable := _unreachable_nodes(snapshot, options):
        hint = f"Its services would keep running. Bring it back, or skip it with --lost {','.join(unreachable)}"
        raise Unreachable(
            f"node is unreachable: {snapshot.nodes[unreachable[0]].error}", node=unreachable[0], hint=hint
        )
    serves = any(not status.error for status in snapshot.etcd.statuses.values())
    backup = serves and not options.no_backup
    if backup and not cluster.spec.backup_store:
        raise Refused(
            "cannot take a final backup: backup_store is not set",
            hint="Set backup_store and backup_recipients in the inventory, or pass --no-backup.",
        )
    foreign = {name for name, facts in snapshot.nodes.items() if facts.host and not facts.host.cluster}
    if foreign and not options.dry_run:  # an interrupted reset may already have finished these hosts
        release_own_locks(cluster)
    if not snapshot.nodes.keys() - foreign - options.lost:
        raise UsageError("nothing to reset: cpkit has not installed anything on the inventory's hosts")
    play = ansible.play_on(cluster, "reset.yml").without(options.lost | foreign)
    command = ansible.equivalent(play)
    plan = _format_plan(snapshot, options, foreign, backup=backup)
    if options.dry_run:
        return ResetResult(plan, command=command)
    confirm(plan)
    saved = ""
    if backup:
        taken = take_backup(cluster, BackupOptions(cluster.spec.backup_store, options.encrypt_with), listener)
        saved = taken.manifest.name
    with open_change(cluster, "reset", listener) as plays:
        run = plays.run
        with plays.step("Stop all services and move their files aside"):
            plays.apply(play)
        run.report(backup=saved, lost=sorted(options.lost), command=command)
        return ResetResult(plan, True, saved, time.time() - run.started, run.directory, command)


def _format_plan(snapshot: Snapshot, options: ResetOptions, foreign: set[str], *, backup: bool) -> str:
    nodes = [
        f"{name} ({facts.address})" for name, facts in snapshot.nodes.items() if name not in options.lost | foreign
    ]
    return "\n".join(
        [
            f"Tear down the cluster {snapshot.plan.cluster}. Its API and etcd stop permanently.",
            "  take and verify a backup first" if backup else "  without a backup",
            f"  {join(nodes)}: stop all services, and move their files to a dated directory in {ASIDE}",
            *(f"  {name}: unreachable, left unchanged" for name in sorted(options.lost)),
            *(f"  {name}: cpkit has not installed anything there, left unchanged" for name in sorted(foreign)),
        ]
    )


def _unreachable_nodes(snapshot: Snapshot, options: ResetOptions) -> list[str]:
    return [name for name, facts in snapshot.nodes.items() if facts.host is None and name not in options.lost]
