"""Select the backup to restore, and check that it can be restored."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from cpkit.backup.archive import Manifest, NoSuchBackup
from cpkit.backup.catalog import LATEST, Trust, find_backup, read_catalog
from cpkit.backup.contents import COMPARED_FILES, api_server_flags, missing_keys
from cpkit.backup.files import archive_name, is_secret
from cpkit.backup.keys import DecryptWith
from cpkit.backup.kubeadm import UNENCRYPTED
from cpkit.backup.store import Store
from cpkit.backup.verify import VerifiedBackup
from cpkit.errors import CpkitError, Refused, Unreachable, UsageError, require_known
from cpkit.health.checks import Finding
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.spec import SHARED_API_FLAGS
from cpkit.layout.paths import ENCRYPTION
from cpkit.layout.remedies import MOVE_DUPLICATE
from cpkit.snapshot.in_progress import Facts, RestoreInProgress
from cpkit.snapshot.model import Snapshot
from cpkit.snapshot.restore import ABORTING, RestoreFacts
from cpkit.text import join
from cpkit.versions import Version

MIB = 1 << 20
BY_HAND = 'see "Roll back by hand" in docs/runbooks/restore.md'


@dataclass(frozen=True)
class RestoreOptions:
    location: str
    backup: Manifest
    key: DecryptWith = field(repr=False)
    named: bool = True  # the user named the backup; otherwise an unfinished restore takes precedence over `latest`
    again: bool = False  # restore even if the last restore used the same backup
    dry_run: bool = False
    lost: frozenset[str] = frozenset()  # nodes that are permanently lost
    other_machines: bool = False  # the user confirmed that the backup is from other hosts
    ignore: frozenset[str] = frozenset()  # preflight checks to ignore on new hosts


def cluster_without_lost(cluster: Cluster, lost: frozenset[str]) -> Cluster:
    """Return the cluster without its lost nodes. Raise Refused if the rest are not a majority."""
    names = [node.name for node in cluster.control_plane]
    require_known(lost, names, "a control-plane node")
    left = tuple(node for node in cluster.control_plane if node.name not in lost)
    if 2 * len(left) <= len(names):
        raise Refused(
            f"without {join(sorted(lost))}, no majority of the {len(names)} control-plane nodes remains",
            hint="Remove the lost nodes from the inventory, so that the remaining nodes form a new etcd cluster.",
        )
    return replace(cluster, control_plane=left)


def refuse_other_restore(in_progress: RestoreInProgress | None, backup: str, facts: Facts) -> None:
    """Raise unless a restore of this backup may begin or continue."""
    if in_progress is None:
        return
    if in_progress.backup != backup:
        hint = "To finish it, pass that backup's name. To roll it back: cpkit restore etcd --abort"
        raise Refused(f"a restore of {in_progress.backup} is in progress", hint=hint)
    if ABORTING in in_progress.stages.values():
        raise Refused("this restore is being rolled back", hint="Finish the rollback: cpkit restore etcd --abort")
    lost = [name for name, node in facts.items() if not node.error and not in_progress.reached(name, "begun")]
    if in_progress.anywhere("committed") and lost:
        raise Refused(
            "etcd has started on the restored data on other nodes, but this node has lost its copy",
            node=lost[0],
            hint=f"To finish without this node, pass --lost {lost[0]}. Then run: cpkit node replace {lost[0]}",
        )


def refuse_repeated_restore(facts: Facts, backup: str, *, named: bool) -> None:
    """Refuse to repeat a finished restore by accident, with the same backup or with no backup named."""
    markers = [node.marker for node in facts.values() if node.marker and not node.marker.under_way]
    for marker in markers:
        if marker.backup == backup or not named:
            raise Refused(
                f"the restore of {marker.backup} has finished; another one would undo newer writes",
                hint="If its last steps were interrupted, cpkit bootstrap finishes them in a cpkit-managed cluster.\n"
                "  To restore another backup, pass its name. To repeat this one and lose newer writes, add --again.",
            )


def restore_to_abort(in_progress: RestoreInProgress | None, facts: Facts) -> RestoreInProgress:
    """Return the restore to roll back. Raise if there is none, or if it can no longer be rolled back."""
    for name, node in facts.items():
        if node.error:
            raise Unreachable(
                f"the state of the restore is unknown: {node.error}",
                node=name,
                hint="A restore is rolled back on all nodes at once. Bring this node back first.\n"
                f"  If it is permanently lost, pass --lost {name}",
            )
    if in_progress is None:
        raise UsageError("no restore is in progress")
    markers = [node.marker for node in facts.values() if node.marker and node.marker.restore == in_progress.restore]
    if any(marker.reached("committed") and not marker.rejected for marker in markers):
        raise Refused(
            f"the restore of {in_progress.backup} cannot be rolled back: etcd may have accepted writes on the new data",
            hint=f"Finish it by running the restore again. To return to the old data anyway,\n  {BY_HAND}.\n"
            f"  The old data is in {join(in_progress.aside)}",
        )
    return in_progress


WRITES_PER_SECOND = 100_000  # more than any etcd can handle
REVISION_MARGIN = 1_000_000_000  # more writes than can happen before the old etcd stops


def next_revision(now: float, known: Sequence[int]) -> int:
    """Choose a revision for the restored data that is higher than any that a client has seen.

    A watch from a future revision would hang instead of making the client relist. The revision is therefore derived
    from the clock. It also exceeds all known revisions, in case the clock was set back.
    """
    return max(int(now * WRITES_PER_SECOND), max(known) + REVISION_MARGIN)


def wrong_revisions(expected: int, revisions: Mapping[str, int]) -> list[str]:
    """List members that do not run on the restored data.

    A snapshot's last revision can differ slightly from its manifest's, but the old data is a whole margin away.
    """
    return [
        f"{name} is at revision {revision}"
        for name, revision in revisions.items()
        if abs(revision - expected) > REVISION_MARGIN // 2
    ]


SPARE_DISK = 128 * MIB  # etcd reserves its log's first file


def find_objections(
    cluster: Cluster, backup: VerifiedBackup, facts: Facts, in_progress: RestoreInProgress | None
) -> tuple[Finding, ...]:
    """Return the failures that prevent restoring this backup on these nodes, and any warnings."""
    objections = [*_check_backup(cluster, backup)]
    for name, node in facts.items():
        if node.lacking and not node.error and not cluster.layout.managed:
            hint = f"To restore without it, pass --lost {name}. Then join it: kubeadm join --control-plane"
            objections.append(_fail("machine", "kubeadm has not set up this control-plane node", node=name, hint=hint))
        if node.error:
            hint = f"{node.hint}\n  If the node is permanently lost, pass --lost {name}".strip()
            objections.append(Finding("restore.reach", name, "unknown", f"unreachable: {node.error}", hint))
            continue
        objections += _check_node(cluster, backup, name, node)
        objections += _check_storage(name, node, static=cluster.layout.etcd_static_pod)
        if not (in_progress and in_progress.reached(name, "prepared")):
            objections += _check_disk(backup.snapshot.size, name, node)
    return tuple(objections)


def _fail(check: str, text: str, *, node: str = "", hint: str = "See: cpkit health") -> Finding:
    return Finding(f"restore.{check}", node, "fail", text, hint)


def _check_backup(cluster: Cluster, backup: VerifiedBackup) -> Iterator[Finding]:
    spec, manifest = cluster.spec, backup.manifest
    for what, recorded, wanted in (
        ("Kubernetes", manifest.kubernetes, spec.kubernetes),
        ("etcd", manifest.etcd, spec.etcd),
    ):
        version = _parse_version(recorded)
        if version is None:
            yield _fail(what.lower(), f"the backup does not record its {what} version")
        elif version.series != wanted.series:
            text = f"the backup is from {what} {version}, but the inventory specifies {wanted}"
            hint = f"Restore with {what} {version.series}, and change the version afterward."
            yield _fail(what.lower(), text, hint=hint)
    if missing := missing_keys(backup):
        what = "the encryption keys, so no Secret could be read" if "encryption.yaml" in missing else join(missing)
        hint = "Unencrypted backups contain no private keys. Restore an encrypted backup."
        yield _fail("keys", f"the backup lacks {what}", hint=hint)
    moved = [name for name in ("data-dir", "wal-dir") if name in spec.etcd_extra_args]
    if moved and cluster.layout.managed:  # in adopted clusters, the manifests determine the paths
        yield _fail("nodes", f"etcd_extra_args sets {join(moved)}; a restore supports only etcd_data_dir")
    if not manifest.source.quorum:
        text = "the backup was taken without quorum and may be missing the most recent writes"
        yield Finding("restore.quorum", "", "warn", text, "")
    flags = api_server_flags(backup.files)
    for name, value in spec.shared_api_flags.items() if cluster.layout.managed else ():
        if flags.get(name, value) != value:
            yield _fail(
                "settings", f"the backup's API server had --{name}={flags[name]}, but the inventory has {value}"
            )


def check_kubeadm_servers(backup: VerifiedBackup, snapshot: Snapshot) -> Iterator[Finding]:
    """Compare a backup with the running API servers of an adopted cluster.

    Their flags and keys do not come from the inventory. For an API server without encryption keys, a backup stores a
    configuration that does not encrypt.
    """
    if snapshot.layout.managed:
        return
    expected = backup.digests.get(archive_name(ENCRYPTION), "")
    plain = hashlib.sha256(UNENCRYPTED).hexdigest()
    shared = {flag: value for flag, value in api_server_flags(backup.files).items() if flag in SHARED_API_FLAGS}
    for name, facts in snapshot.control_plane.items():
        for flag in facts.host.other_flags(shared) if facts.host else ():
            text = f"the backup's API server had --{flag}={shared[flag]}, but this one has a different value"
            yield _fail("settings", text, node=name, hint="Restore that value in its manifest first.")
        actual = facts.host.files.get(ENCRYPTION, "") if facts.host else ""
        if actual == hashlib.sha256().hexdigest():
            actual = plain
        if not actual:
            text = "the API server is not running, so its encryption keys cannot be compared with the backup's"
            yield Finding("restore.keys", name, "warn", text, "")
        elif actual != expected:
            text = (
                "the API server has different encryption keys than the backup, and could not read the restored Secrets"
            )
            yield _fail("keys", text, node=name, hint="Install the backup's keys first: cpkit backup open")


def _check_node(cluster: Cluster, backup: VerifiedBackup, name: str, facts: RestoreFacts) -> Iterator[Finding]:
    if facts.cluster not in ("", cluster.name):
        yield _fail("cluster", f"the node belongs to cluster {facts.cluster}", node=name)
    for what, installed, wanted in (
        ("etcd", facts.etcdutl, cluster.spec.etcd),
        ("Kubernetes", facts.kubernetes, cluster.spec.kubernetes),
    ):
        version = _parse_version(installed)
        if version and version.series != wanted.series and not facts.lacking:
            text = f"{what} {version} is installed, but the inventory specifies {wanted}"
            hint = (
                "Finish the interrupted upgrade, or correct the inventory.\n"
                "  If the backup is older than the upgrade: run cpkit reset, then retry the restore."
            )
            yield _fail("binaries", text, node=name, hint=hint)
    digests = backup.digests
    for path in COMPARED_FILES:
        expected, actual = digests.get(archive_name(path)), facts.digests.get(path, "")
        if expected is None or actual in ("", expected):
            continue
        if path == ENCRYPTION:
            text = f"{path} differs from the backup's, so the restored Secrets could not be read"
            hint = (
                "Save a copy of the node's file. Then replace it with the backup's on every node, right before the\n"
                "  restore. Secrets are unreadable from then until the restore is done."
            )
        else:
            text = f"{path} differs from the {'key' if is_secret(path) else 'certificate'} in the backup"
            hint = (
                "If the backup is older than a CA rotation: run cpkit reset, then retry the restore.\n"
                "  Otherwise, it is from another cluster."
            )
        yield _fail("keys", text, node=name, hint=hint)


def _check_storage(name: str, facts: RestoreFacts, *, static: bool) -> Iterator[Finding]:
    """Require that etcd stays stopped during the swap, and then starts from the swapped directory."""
    storage = facts.storage
    for path, component in facts.duplicate_manifests.items():
        text = f"{path} also defines the {component} Pod, so the kubelet would start it during the restore"
        yield _fail("manifests", text, node=name, hint=MOVE_DUPLICATE)
    if storage.problem:
        hint = (
            "In etcd.yaml, set --data-dir to etcd's data on a single hostPath volume. Then run the same command again."
        )
        yield _fail("data_dir", f"cannot find etcd's data directory: {storage.problem}", node=name, hint=hint)
    elif storage.wal_dir:
        text = f"etcd's write-ahead log is in {storage.wal_dir}, and a restore replaces only {storage.data_dir}"
        hint = (
            f"Stop etcd on this node, move the log to {storage.data_dir}/member/wal, and remove its flag or volume\n"
            "  from etcd.yaml. Then run the same command again."
        )
        yield _fail("data_dir", text, node=name, hint=hint)
    elif facts.other_database:
        text = f"the running etcd does not use {storage.data_dir}: it has {facts.other_database} open"
        hint = "Set etcd_data_dir to the directory that etcd uses."
        if static:
            hint = "Check the volumes in etcd.yaml. If it was just edited, wait for the kubelet to restart etcd."
        yield _fail("data_dir", text, node=name, hint=hint)


def _check_disk(size: int, name: str, facts: RestoreFacts) -> Iterator[Finding]:
    shared = facts.data_disk.device == facts.snapshot_disk.device
    disks = [("etcd's disk", facts.data_disk.free, (3 if shared else 2) * size + SPARE_DISK)]
    if not shared:
        disks.append(("the disk with /var/lib/cpkit", facts.snapshot_disk.free, size + SPARE_DISK))
    for disk, free, needed in disks:
        if free < needed:
            text = f"{free / MIB:.0f} MiB free on {disk}, {needed / MIB:.0f} MiB needed next to the existing data"
            yield _fail("disk", text, node=name, hint="Free up space. A restore keeps the old data.")


def _parse_version(text: str) -> Version | None:
    try:
        return Version.parse(text)
    except CpkitError:
        return None


def choose_backup(store: Store, name: str, cluster: str, trust: Trust = Trust()) -> Manifest:  # noqa: B008 - frozen
    """Find the backup to restore. `latest` is this cluster's newest, and must be signed if backup_signers is set."""
    if name != LATEST:
        return find_backup(store, name, trust=trust)
    backups = read_catalog(store).backups
    own = [backup for backup in backups if backup.cluster == cluster]
    if any(map(trust.accepts, own)):
        return trust.latest(own)
    if own:
        raise Refused(
            f"no backup has a valid signature from a key in backup_signers; the newest, {own[0].name}, is "
            f"{trust.describe(own[0])}",
            hint="Anyone with write access to the backup location could have created it. If you trust a backup,\n"
            "  pass its name instead of latest. List them with: cpkit backup list",
        )
    others = join(sorted({backup.cluster for backup in backups}))
    hint = f"It has backups of {others}. To restore one here, pass its name and --other-machines" if others else ""
    raise NoSuchBackup(f"{store} has no backup of {cluster}", hint=hint)


def is_of_other_machines(cluster: Cluster, manifest: Manifest) -> bool:
    """Whether a backup is from another cluster, or the inventory has a host that the backup lacks."""
    here = {node.name: node.address for node in cluster.control_plane}
    return manifest.cluster != cluster.name or not here.items() <= manifest.nodes.items()


def _format_nodes(nodes: Mapping[str, str]) -> str:
    return join(f"{name} ({address})" for name, address in nodes.items())


def check_machines(cluster: Cluster, manifest: Manifest, options: "RestoreOptions") -> Iterator[Finding]:
    if is_of_other_machines(cluster, manifest) and not options.other_machines:
        here = _format_nodes({node.name: node.address for node in cluster.control_plane})
        there = f"{manifest.cluster}, on {_format_nodes(manifest.nodes)}"
        text = f"the backup is from {there}, but this is {cluster.name}, on {here}"
        yield _fail("machines", text, hint="To restore it here anyway, add --other-machines")


def format_other_machines(cluster: Cluster, manifest: Manifest) -> str:
    """Return the plan's warnings for a restore on other hosts, or "" on the original hosts."""
    if not is_of_other_machines(cluster, manifest):
        return ""
    lines = ["", "", f"  The backup is from {manifest.cluster}, on {_format_nodes(manifest.nodes)}."]
    if manifest.endpoint != str(cluster.endpoint):
        lines.append(
            f"  The endpoint was {manifest.endpoint} and is now {cluster.endpoint}: update kubelets and kubeconfigs."
        )
    lines.append("  Both clusters share their CAs and keys: make sure that the old cluster is completely stopped.")
    return "\n".join(lines)
