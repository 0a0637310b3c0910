"""Take a cluster down; its data is moved aside, not deleted."""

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

ASIDE = "/var/lib/cpkit/aside"  # role retire makes a dated folder in it
# What a reset leaves on the machines, and the command that removes it.
LEFT = {
    "the old data and keys": "rm -r /var/lib/cpkit, and on other disks what it links to",
    "programs": "rm -r /opt/cpkit",
    "images": "rm -r /var/lib/containerd /etc/containerd, unless something else uses containerd",
    "audit logs, logs of Pods": "rm -r /var/log/kubernetes /var/log/pods /var/log/containers",
    "the user etcd": "userdel etcd",
    "packages of balancers": "apt-get remove haproxy keepalived",
    "rules and routes for Pods": "reboot",
}
REACHABLE_TIMEOUT = 75.0  # seconds; a busy machine is not dead


@dataclass(frozen=True)
class ResetOptions:
    """What the user asked for."""

    no_backup: bool = False
    lost: frozenset[str] = frozenset()  # nodes that cannot be reached, and are left as they are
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
    """Stop a cluster and move everything aside; the same command resumes an interrupted run."""
    ansible.program()
    require_known(options.lost, [node.name for node in cluster.nodes], "a node of the inventory")
    require_unlocked(cluster)
    snapshot = collect_until(cluster, lambda seen: not _silent_nodes(seen, options), timeout=REACHABLE_TIMEOUT)
    _require_reachable(snapshot, options)
    serves = any(not status.error for status in snapshot.etcd.statuses.values())
    backup = serves and not options.no_backup
    if backup and not cluster.spec.backup_store:
        raise Refused(
            "this would leave no backup: backup_store is not set",
            hint="Set backup_store and backup_recipients in the inventory, or pass --no-backup.",
        )
    foreign = {name for name, facts in snapshot.nodes.items() if facts.host and not facts.host.cluster}
    if foreign and not options.dry_run:  # an interrupted reset may have been through with them
        release_own_locks(cluster)
    if not snapshot.nodes.keys() - foreign - options.lost:
        raise UsageError("cpkit has installed nothing on the machines of the inventory")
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
        with plays.step("Stop everything and move it aside"):
            plays.apply(play)
        run.report(backup=saved, lost=sorted(options.lost), command=command)
        return ResetResult(plan, True, saved, time.time() - run.started, run.directory, command)


def _format_plan(snapshot: Snapshot, options: ResetOptions, foreign: set[str], *, backup: bool) -> str:
    nodes = [
        f"{name} ({facts.address})" for name, facts in snapshot.nodes.items() if name not in options.lost | foreign
    ]
    return "\n".join(
        [
            f"Take the cluster {snapshot.plan.cluster} down: its API and etcd stop for good.",
            "  first take and verify a backup" if backup else "  without a backup",
            f"  {join(nodes)}: services stop, and everything is moved to a dated directory in {ASIDE}",
            *(f"  {name}: unreachable, left as it is" for name in sorted(options.lost)),
            *(f"  {name}: cpkit has installed nothing there, left as it is" for name in sorted(foreign)),
        ]
    )


def _silent_nodes(snapshot: Snapshot, options: ResetOptions) -> list[str]:
    return [name for name, facts in snapshot.nodes.items() if facts.host is None and name not in options.lost]


def _require_reachable(snapshot: Snapshot, options: ResetOptions) -> None:
    if silent := _silent_nodes(snapshot, options):
        raise Unreachable(
            f"it is unreachable: {snapshot.nodes[silent[0]].error}",
            node=silent[0],
            hint=f"It would keep running. Bring it back, or leave it as it is: --lost {','.join(silent)}",
        )
