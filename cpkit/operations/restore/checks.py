"""What forbids a restore, and which backup it takes."""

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
from cpkit.layout.remedies import MOVE_DUPLICATE
from cpkit.pki.authorities import ENCRYPTION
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
    named: bool = True  # by the user; an unfinished restore is preferred to the latest backup
    again: bool = False  # even if the last restore was of the same backup
    dry_run: bool = False
    lost: frozenset[str] = frozenset()  # nodes that are gone for good
    other_machines: bool = False  # whether the user knows that the backup is of others
    ignore: frozenset[str] = frozenset()  # preflight checks, for new machines


def cluster_without_lost(cluster: Cluster, lost: frozenset[str]) -> Cluster:
    """Leave out nodes that are gone for good; Refused if the others are no majority."""
    names = [node.name for node in cluster.control_plane]
    require_known(lost, names, "a control-plane node")
    left = tuple(node for node in cluster.control_plane if node.name not in lost)
    if 2 * len(left) <= len(names):
        raise Refused(
            f"without {join(sorted(lost))} no majority of the {len(names)} control-plane nodes is left",
            hint="Remove the lost nodes from the inventory, so that the others are a cluster of their own.",
        )
    return replace(cluster, control_plane=left)


def refuse_other_restore(found: RestoreInProgress | None, backup: str, facts: Facts) -> None:
    """Raise unless a restore of this backup may begin or continue."""
    if found is None:
        return
    if found.backup != backup:
        hint = "Finish it by naming that backup, or go back to the old data: cpkit restore etcd --abort"
        raise Refused(f"a restore of {found.backup} is in progress", hint=hint)
    if ABORTING in found.stages.values():
        raise Refused("this restore is being rolled back", hint="Finish that: cpkit restore etcd --abort")
    lost = [name for name, each in facts.items() if not each.error and not found.reached(name, "begun")]
    if found.anywhere("committed") and lost:
        raise Refused(
            "etcd has started on the restored data elsewhere, and this node has lost its copy",
            node=lost[0],
            hint=f"Finish without it: --lost {lost[0]}. Then: cpkit node replace {lost[0]}",
        )


def refuse_repeated_restore(facts: Facts, backup: str, *, named: bool) -> None:
    """Refuse to repeat a finished restore by accident: of the same backup, or of the latest when none is named."""
    markers = [each.marker for each in facts.values() if each.marker and not each.marker.under_way]
    for marker in markers:
        if marker.backup == backup or not named:
            raise Refused(
                f"the restore of {marker.backup} has finished; another one would undo what was written since",
                hint="If it was interrupted then, cpkit bootstrap does the rest in a cluster of cpkit's.\n"
                "  To restore another, name it. --again restores the same backup, and loses what was written since.",
            )


def restore_to_abort(found: RestoreInProgress | None, facts: Facts) -> RestoreInProgress:
    """Return the restore to roll back; raises if there is none, or no way back."""
    for name, each in facts.items():
        if each.error:
            raise Unreachable(
                f"the state of the restore is unknown: {each.error}",
                node=name,
                hint="A restore is rolled back on all nodes at once. Bring this node back first, or if it is gone for\n"
                f"  good, pass --lost {name}",
            )
    if found is None:
        raise UsageError("no restore is in progress")
    markers = [node.marker for node in facts.values() if node.marker and node.marker.restore == found.restore]
    if any(marker.reached("committed") and not marker.rejected for marker in markers):
        raise Refused(
            f"the restore of {found.backup} cannot be rolled back: etcd may have taken writes on the new data",
            hint=f"Finish it by running the restore again. To return to the old data anyway,\n  {BY_HAND}.\n"
            f"  The old data is in {join(found.aside)}",
        )
    return found


WRITES_PER_SECOND = 100_000  # more than any etcd makes
REVISION_MARGIN = 1_000_000_000  # more than are written until the old etcd is stopped


def next_revision(now: float, known: Sequence[int]) -> int:
    """Choose a revision for the restored data that is higher than any that a client has seen.

    A watch from a revision in the future is silent, where it should be told to list again. So the revision follows the
    clock, and is above all that are known, in case the clock was set back.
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
    cluster: Cluster, backup: VerifiedBackup, facts: Facts, found: RestoreInProgress | None
) -> tuple[Finding, ...]:
    """List everything that forbids to restore this backup on these nodes, and what is worth a warning."""
    objections = [*_check_backup(cluster, backup)]
    for name, each in facts.items():
        if each.lacking and not each.error and not cluster.layout.managed:
            hint = f"Restore without it: --lost {name}. Then have it join: kubeadm join --control-plane"
            objections.append(_fail("machine", "kubeadm has not made it a control-plane node", node=name, hint=hint))
        if each.error:
            hint = f"{each.hint}\n  If it is gone for good: --lost {name}".strip()
            objections.append(Finding("restore.reach", name, "unknown", f"unreachable: {each.error}", hint))
            continue
        objections += _check_node(cluster, backup, name, each)
        objections += _check_storage(name, each, static=cluster.layout.etcd_static_pod)
        if not (found and found.reached(name, "prepared")):
            objections += _check_disk(backup.snapshot.size, name, each)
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
            yield _fail(what.lower(), f"the backup does not record a version of {what}")
        elif version.series != wanted.series:
            text = f"the backup was taken of {what} {version}, the inventory asks for {wanted}"
            hint = f"Restore with {what} {version.series}, and change the version afterwards."
            yield _fail(what.lower(), text, hint=hint)
    if missing := missing_keys(backup):
        what = "the encryption keys, so no Secret could be read" if "encryption.yaml" in missing else join(missing)
        hint = "It was taken without encryption, and so without keys. Restore an encrypted one."
        yield _fail("keys", f"the backup lacks {what}", hint=hint)
    moved = [name for name in ("data-dir", "wal-dir") if name in spec.etcd_extra_args]
    if moved and cluster.layout.managed:  # elsewhere the manifests decide
        yield _fail("nodes", f"etcd_extra_args sets {join(moved)}; a restore supports only etcd_data_dir")
    if not manifest.source.quorum:
        text = "the backup was taken without quorum and may lack the last writes"
        yield Finding("restore.quorum", "", "warn", text, "")
    flags = api_server_flags(backup.files)
    for name, value in spec.shared_api_flags.items() if cluster.layout.managed else ():
        if flags.get(name, value) != value:
            yield _fail("settings", f"the backup's API server had --{name}={flags[name]}, the inventory sets {value}")


def check_kubeadm_servers(backup: VerifiedBackup, snapshot: Snapshot) -> Iterator[Finding]:
    """Compare a backup with kubeadm's API servers as they run: their flags and keys are not the inventory's.

    One without encryption keys is recorded in a backup as one that does not encrypt.
    """
    if snapshot.layout.managed:
        return
    expected = backup.digests.get(archive_name(ENCRYPTION), "")
    plain = hashlib.sha256(UNENCRYPTED).hexdigest()
    shared = {flag: value for flag, value in api_server_flags(backup.files).items() if flag in SHARED_API_FLAGS}
    for name, facts in snapshot.control_plane.items():
        for flag in facts.host.other_flags(shared) if facts.host else ():
            text = f"the backup's API server had --{flag}={shared[flag]}, and this one has another"
            yield _fail("settings", text, node=name, hint="Put that value back into its manifest first.")
        found = facts.host.files.get(ENCRYPTION, "") if facts.host else ""
        if found == hashlib.sha256().hexdigest():
            found = plain
        if not found:
            text = "its API server does not run, so nothing tells whether it has the backup's encryption keys"
            yield Finding("restore.keys", name, "warn", text, "")
        elif found != expected:
            text = "its API server has other encryption keys than the backup, whose Secrets it could not read"
            yield _fail("keys", text, node=name, hint="Give it the keys of the backup first: cpkit backup open")


def _check_node(cluster: Cluster, backup: VerifiedBackup, name: str, facts: RestoreFacts) -> Iterator[Finding]:
    if facts.cluster not in ("", cluster.name):
        yield _fail("cluster", f"the node belongs to cluster {facts.cluster}", node=name)
    for what, installed, wanted in (
        ("etcd", facts.etcdutl, cluster.spec.etcd),
        ("Kubernetes", facts.kubernetes, cluster.spec.kubernetes),
    ):
        version = _parse_version(installed)
        if version and version.series != wanted.series and not facts.lacking:
            text = f"{what} {version} is installed, the inventory asks for {wanted}"
            hint = (
                "Finish the interrupted upgrade, or correct the inventory.\n"
                "  If the backup is older than the upgrade: cpkit reset, then this command."
            )
            yield _fail("binaries", text, node=name, hint=hint)
    digests = backup.digests
    for path in COMPARED_FILES:
        expected, found = digests.get(archive_name(path)), facts.digests.get(path, "")
        if expected is None or found in ("", expected):
            continue
        if path == ENCRYPTION:
            text = f"{path} differs from the backup's, so its Secrets could not be read"
            hint = (
                "Copy the node's file to a safe place. Then put the backup's in its place on every node, right before\n"
                "  the restore: until that is done, no Secret can be read."
            )
        else:
            text = f"{path} is another {'key' if is_secret(path) else 'certificate'} than in the backup"
            hint = "If it is older than a CA rotation: cpkit reset, then this command. Else it is of another cluster."
        yield _fail("keys", text, node=name, hint=hint)


def _check_storage(name: str, facts: RestoreFacts, *, static: bool) -> Iterator[Finding]:
    """Require that etcd stays stopped during the swap, and then starts from the swapped directory."""
    storage = facts.storage
    for path, component in facts.duplicate_manifests.items():
        text = f"{path} also defines the {component} Pod, so the kubelet would start it during the restore"
        yield _fail("manifests", text, node=name, hint=MOVE_DUPLICATE)
    if storage.problem:
        hint = "In etcd.yaml, set --data-dir to etcd's data on a single hostPath volume, and run this again."
        yield _fail("data_dir", f"cannot find etcd's data directory: {storage.problem}", node=name, hint=hint)
    elif storage.wal_dir:
        text = f"etcd's write-ahead log is in {storage.wal_dir}, and a restore replaces only {storage.data_dir}"
        hint = (
            f"Stop etcd on this node, move the log to {storage.data_dir}/member/wal, and remove its flag or volume\n"
            "  from etcd.yaml. Then run this again."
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
        disks.append(("the disk of /var/lib/cpkit", facts.snapshot_disk.free, size + SPARE_DISK))
    for disk, free, needed in disks:
        if free < needed:
            text = f"{free / MIB:.0f} MiB free on {disk}, {needed / MIB:.0f} MiB needed beside the existing data"
            yield _fail("disk", text, node=name, hint="Make room; the old data is kept.")


def _parse_version(text: str) -> Version | None:
    try:
        return Version.parse(text)
    except CpkitError:
        return None


def choose_backup(store: Store, name: str, cluster: str, trust: Trust = Trust()) -> Manifest:  # noqa: B008 - frozen
    """Find the backup to restore; `latest` is this cluster's own, and must be signed if backup_signers is set."""
    if name != LATEST:
        return find_backup(store, name, trust=trust)
    backups = read_catalog(store).backups
    own = [each for each in backups if each.cluster == cluster]
    if any(map(trust.accepts, own)):
        return trust.latest(own)
    if own:
        raise Refused(
            f"no backup has a valid signature from a key in backup_signers; the newest, {own[0].name}, is "
            f"{trust.describe(own[0])}",
            hint="Anyone with write access to the backup location could have created it. If you trust a backup,\n"
            "  pass its name instead of latest. List them with: cpkit backup list",
        )
    others = join(sorted({each.cluster for each in backups}))
    hint = f"It holds backups of {others}. To restore one here, name it and pass --other-machines" if others else ""
    raise NoSuchBackup(f"{store} holds no backup of {cluster}", hint=hint)


def is_of_other_machines(cluster: Cluster, manifest: Manifest) -> bool:
    """Whether a backup is of another cluster, or the inventory has a machine that it does not know."""
    here = {node.name: node.address for node in cluster.control_plane}
    return manifest.cluster != cluster.name or not here.items() <= manifest.nodes.items()


def _format_nodes(nodes: Mapping[str, str]) -> str:
    return join(f"{name} ({address})" for name, address in nodes.items())


def check_machines(cluster: Cluster, manifest: Manifest, options: "RestoreOptions") -> Iterator[Finding]:
    if is_of_other_machines(cluster, manifest) and not options.other_machines:
        here = _format_nodes({node.name: node.address for node in cluster.control_plane})
        there = f"{manifest.cluster}, on {_format_nodes(manifest.nodes)}"
        text = f"the backup is of {there}, and this is {cluster.name}, on {here}"
        yield _fail("machines", text, hint="If you mean to restore it here: --other-machines")


def format_other_machines(cluster: Cluster, manifest: Manifest) -> str:
    """What to know before a backup is restored on other machines; "" on its own."""
    if not is_of_other_machines(cluster, manifest):
        return ""
    lines = ["", "", f"  The backup is of {manifest.cluster}, on {_format_nodes(manifest.nodes)}."]
    if manifest.endpoint != str(cluster.endpoint):
        lines.append(
            f"  The endpoint was {manifest.endpoint} and is {cluster.endpoint}: update kubelets and kubeconfigs."
        )
    lines.append("  Both clusters share their CAs and keys: make sure that nothing of the old one still runs.")
    return "\n".join(lines)
