"""The controllers that reconcile the cluster with its custom resources."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import kopf

from cpkit.backup.retention import PERIODS
from cpkit.backup.store import same_place
from cpkit.change.components import running_versions, upgrade_begun
from cpkit.errors import CpkitError, Exit, UsageError
from cpkit.health.checks import Finding, judge
from cpkit.inventory.cluster import Cluster
from cpkit.inventory.load import load_inventory
from cpkit.operations.operator import BACKUPS, CONTROL_PLANES, GROUP, SCHEDULES
from cpkit.operator.api import VERSION, Objects
from cpkit.operator.commands import Commands
from cpkit.operator.metrics import Metrics
from cpkit.operator.rules import (
    Change,
    Condition,
    Due,
    Retry,
    backup_status,
    compare_backups,
    control_plane_status,
    count_expiring,
    deleted_in_cascade,
    expires_soon,
    is_pending,
    missed_run,
    next_change,
    owner_of,
    retry_delay,
    timestamp,
    unread_status,
    upgrading,
)
from cpkit.pki.leaves import Renewal
from cpkit.snapshot.collect import collect
from cpkit.snapshot.leaves import due_leaves
from cpkit.snapshot.model import Snapshot

CLUSTER = "cluster"  # the name of the only ControlPlane
READ_INTERVAL = 60.0  # seconds between snapshots of the nodes
LOOK_INTERVAL = 2.0  # seconds between checks for a changed spec; these read kopf's cache, not the API
CATALOG_INTERVAL = 600.0  # seconds between scans for backups that were taken outside the operator
BACKUP_RETRIES = 12  # over about six hours
CASCADE_TIME = 5.0  # seconds for every API server to learn that a CRD is being deleted
REASONS = {Exit.LOCKED: "Locked", Exit.REFUSED: "Refused", Exit.UNKNOWN: "NodeUnknown"}
log = logging.getLogger(__name__)
Object = Mapping[str, Any]


@dataclass(frozen=True)
class Reading:
    """The latest snapshot of the cluster, with its findings and the work that is due."""

    snapshot: Snapshot
    findings: tuple[Finding, ...]
    due: Due


@dataclass
class Operator:
    """State that the controllers share."""

    objects: Objects
    commands: Commands
    metrics: Metrics
    status: dict[str, Any]  # the ControlPlane's status
    generation: int = 0  # the ControlPlane generation that was last acted on
    reading: Reading | None = None
    done: Condition = field(default_factory=lambda: upgrading("Idle"))  # the last change that succeeded
    shown: Condition = field(default_factory=lambda: upgrading("Idle"))  # the current Upgrading condition
    retries: dict[str, Retry] = field(default_factory=dict)  # keyed by the change's reason
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def load_cluster(self) -> Cluster:
        """Load the current inventory from the Secret."""
        return load_inventory(self.commands.inventory.read())

    def create_control_plane(self) -> None:
        """Create the ControlPlane, with the inventory's Kubernetes version, unless it exists."""
        version = ""
        with suppress(CpkitError):  # the ControlPlane's status will report an invalid inventory
            version = str(self.load_cluster().spec.kubernetes)
        spec = {"kubernetesVersion": version} if version else {}
        if self.objects.create(CONTROL_PLANES, "ControlPlane", {"name": CLUSTER}, spec):
            self.status = {"appliedVersion": version}
            self.objects.patch_status(CONTROL_PLANES, CLUSTER, self.status)

    def read_cluster(self, renew_before: float) -> None:
        """Read and check all nodes. Certificates are due if they expire within `renew_before` days."""
        cluster = self.load_cluster()
        snapshot = collect(cluster)
        due = Due(
            certificates=count_expiring(snapshot, due_leaves(cluster, snapshot, Renewal()).leaves, renew_before),
            urgent=expires_soon(snapshot),
            alone=len(snapshot.control_plane) == 1,
            running=frozenset(running_versions(snapshot, "kube-apiserver")),
            begun=upgrade_begun(snapshot),
        )
        self.reading = Reading(snapshot, judge(snapshot), due)
        self.metrics.publish_health(snapshot, self.reading.findings)

    def default_store(self) -> str:
        """Return the inventory's backup location, or "" if it has none."""
        return self.load_cluster().spec.backup_store

    def store_for(self, spec: Object) -> str:
        """Return the backup location for a Backup."""
        store: str = spec.get("store") or self.default_store()
        if not store:
            raise UsageError("no backup location is configured: set spec.store, or backup_store in the inventory")
        return store


@kopf.index(GROUP, VERSION, CONTROL_PLANES, id=CONTROL_PLANES)
@kopf.index(GROUP, VERSION, SCHEDULES, id=SCHEDULES)
def index_by_name(name: str, body: Any, **_: Any) -> Mapping[str, Object]:
    return {name: body}


@kopf.on.startup()
async def start_controllers(memo: Any, **kwargs: Any) -> None:
    """Start the controllers that poll kopf's in-memory indexes, which watches keep up to date."""
    operator: Operator = memo.operator
    for control, kind, interval in (
        (report_health, CONTROL_PLANES, READ_INTERVAL),
        (change_control_plane, CONTROL_PLANES, LOOK_INTERVAL),
        (sync_backups, CONTROL_PLANES, CATALOG_INTERVAL),
        (follow_schedule, SCHEDULES, LOOK_INTERVAL),
    ):
        operator.tasks.add(asyncio.create_task(_repeat(control, operator, kwargs[kind], interval)))
    operator.tasks.add(asyncio.create_task(keep_control_plane(operator, kwargs[CONTROL_PLANES])))


async def keep_control_plane(operator: Operator, index: Any) -> None:
    """Recreate the ControlPlane if it is deleted, because health checks and changes depend on it."""
    while True:
        await asyncio.sleep(LOOK_INTERVAL)
        if not index and not operator.commands.busy.locked():  # an upgrade updates the inventory's version last
            with suppress(CpkitError):
                await asyncio.to_thread(operator.create_control_plane)


async def _repeat(
    control: Callable[[Operator, Object], Awaitable[None]], operator: Operator, index: Any, interval: float
) -> None:
    """Call a controller for each object in a loop, with backoff after failures."""
    pause = LOOK_INTERVAL
    while True:
        failed = False
        for body in [body for bodies in index.values() for body in bodies]:
            try:
                await control(operator, body)
            except CpkitError as error:
                failed = True
                log.warning("%s: %s", control.__name__, error)
            except Exception:
                failed = True
                log.exception("%s failed", control.__name__)
        normal = interval if index else LOOK_INTERVAL
        pause = max(normal, min(2 * pause, READ_INTERVAL)) if failed else normal
        await asyncio.sleep(pause)


async def report_health(operator: Operator, control_plane: Object) -> None:
    """Read all nodes, and report their health or why it is unknown."""
    operator.generation = operator.generation or control_plane["metadata"]["generation"]
    with operator.metrics.reconcile("health"):
        try:
            await asyncio.to_thread(operator.read_cluster, control_plane["spec"]["renewBeforeDays"])
        except CpkitError as error:
            operator.reading = None
            text, now = f"{error}. {error.hint}".rstrip(". "), datetime.now(UTC)
            operator.status = unread_status(text, operator.shown, operator.status, operator.generation, now)
            await asyncio.to_thread(operator.objects.patch_status, CONTROL_PLANES, CLUSTER, operator.status)
            raise
        await write_status(operator)


async def write_status(operator: Operator) -> None:
    """Write the ControlPlane's status from the latest snapshot and the change in progress."""
    if operator.reading is None:
        return
    reading, now = operator.reading, datetime.now(UTC)
    operator.status = control_plane_status(
        reading.snapshot, reading.findings, operator.shown, operator.status, operator.generation, now
    )
    await asyncio.to_thread(operator.objects.patch_status, CONTROL_PLANES, CLUSTER, operator.status)


async def change_control_plane(operator: Operator, control_plane: Object) -> None:
    """Renew certificates or upgrade the cluster, if either is due."""
    if operator.reading is None or operator.commands.busy.locked():  # the running command may change what is due
        return
    operator.generation, now = control_plane["metadata"]["generation"], datetime.now(UTC)
    failed = {
        reason: retry.failure for reason, retry in operator.retries.items() if retry.waits(operator.generation, now)
    }
    applied = operator.status.get("appliedVersion", "")
    change = next_change(control_plane["spec"], applied, operator.reading.due, failed, now)
    if isinstance(change, Change):
        operator.shown = await _carry_out(operator, control_plane, change)
        await asyncio.to_thread(operator.read_cluster, control_plane["spec"]["renewBeforeDays"])
        await write_status(operator)
    elif (shown := change or operator.done) != operator.shown:
        operator.shown = shown
        await write_status(operator)


async def _carry_out(operator: Operator, control_plane: Object, change: Change) -> Condition:
    """Run a change's command and report its steps; return the resulting condition."""

    async def show(step: str) -> None:
        operator.shown = upgrading(change.reason, f"{change.message}: {step}", now=True)
        with suppress(CpkitError):  # an API server may be restarting
            await write_status(operator)

    try:
        await show("preparing")
        with operator.metrics.reconcile("changes"):
            result = await operator.commands.run(*change.words, on_step=show)
    except Exception as error:
        log.warning("%s: %r", change.message, error)
        reason, hint = REASONS.get(getattr(error, "code", Exit.FAILED), "Failed"), getattr(error, "hint", "")
        ended = upgrading(reason, f"{change.message}: {error}{f'. {hint}' if hint else ''}")
        failures = operator.retries[change.reason].failures + 1 if change.reason in operator.retries else 1
        again = datetime.now(UTC) + retry_delay(failures)
        operator.retries[change.reason] = Retry(ended, failures, again, operator.generation)
    else:
        text = result.get("availability") or "nothing to do"
        ended = operator.done = upgrading("Done", f"{change.message}: {text}")
        operator.retries.pop(change.reason, None)
        if change.version:
            operator.status["appliedVersion"] = change.version
    kind = "Normal" if ended is operator.done else "Warning"
    await post_event(operator, control_plane, ended.reason, ended.message, kind)
    return ended


async def post_event(operator: Operator, about: Object, reason: str, message: str, kind: str = "Warning") -> None:
    """Post an Event, ignoring failures."""
    with suppress(CpkitError):
        await asyncio.to_thread(operator.objects.event, about, reason, message, kind=kind)


async def follow_schedule(operator: Operator, schedule: Object) -> None:
    """Create a Backup when the schedule is due, unless its previous Backup is still pending."""
    meta, spec, status = schedule["metadata"], schedule["spec"], schedule.get("status", {})
    objects, name = operator.objects, meta["name"]
    since = datetime.fromisoformat(status.get("lastScheduleTime") or meta["creationTimestamp"])
    message = None
    try:
        due = missed_run(spec, since, datetime.now(UTC))
    except UsageError as error:
        due, message = None, str(error)
    if status.get("observedGeneration") != meta["generation"]:
        observed = {"observedGeneration": meta["generation"], "message": message}
        await asyncio.to_thread(objects.patch_status, SCHEDULES, name, observed)
        if message:
            await post_event(operator, schedule, "InvalidSchedule", message)
    if due is None:
        return
    owner = {"apiVersion": f"{GROUP}/{VERSION}", "kind": "BackupSchedule", "name": name, "uid": meta["uid"]}
    metadata = {"name": f"{name}-{due:%Y%m%d%H%M}", "ownerReferences": [owner]}  # a new leader picks the same name
    wanted = {key: spec[key] for key in ("store", "recipients", "deletionPolicy") if key in spec}
    now, backups = datetime.now(UTC), await asyncio.to_thread(objects.items, BACKUPS)
    if not any(is_pending(backup, meta["uid"], wanted, now) for backup in backups):
        await asyncio.to_thread(objects.create, BACKUPS, "Backup", metadata, wanted)
    await asyncio.to_thread(
        objects.patch_status, SCHEDULES, name, {"lastScheduleTime": timestamp(due), "message": None}
    )


@kopf.on.create(GROUP, VERSION, BACKUPS, retries=BACKUP_RETRIES)
async def take_backup(name: str, spec: Any, body: Any, memo: Any, retry: int, **_: Any) -> None:
    """Take a backup, unless the object refers to an existing one."""
    operator: Operator = memo.operator
    if "backup" in spec or body.get("status", {}).get("backup"):
        return

    async def note(**fields: Any) -> None:
        await asyncio.to_thread(operator.objects.patch_status, BACKUPS, name, fields)

    try:
        with operator.metrics.reconcile("backups"):
            store = await asyncio.to_thread(operator.store_for, spec)
            await note(phase="Running", store=store)
            keys = [word for key in spec.get("recipients", ()) for word in ("--recipient", key)]
            taken = await operator.commands.run("backup", "etcd", "--store", store, *keys)
            await note(**backup_status(taken["backup"], store), duration=f"{taken['seconds']:.0f}s")
    except Exception as error:
        phase = "Failed" if retry + 1 >= BACKUP_RETRIES else "Retrying"
        with suppress(CpkitError):
            await note(phase=phase, message=str(error))
        await post_event(operator, body, f"Backup{phase}", str(error))
        raise _later(error, retry) from error
    if schedule := owner_of(body):
        await prune(operator, schedule, store)
    await sync_backups(operator)


def _later(error: Exception, retry: int) -> kopf.TemporaryError:
    """Return the error that makes kopf retry a handler, with backoff."""
    return kopf.TemporaryError(str(error), delay=retry_delay(retry + 1).total_seconds())


async def prune(operator: Operator, uid: str, store: str) -> None:
    """After a successful backup, apply the schedule's retention rules and delete its failed Backups."""
    for backup in await asyncio.to_thread(operator.objects.items, BACKUPS):
        if owner_of(backup) == uid and backup.get("status", {}).get("phase") == "Failed":
            await asyncio.to_thread(operator.objects.delete, BACKUPS, backup["metadata"]["name"])
    schedules = await asyncio.to_thread(operator.objects.items, SCHEDULES)
    default = await asyncio.to_thread(operator.default_store)
    stores = [same_place(schedule["spec"].get("store") or default) for schedule in schedules]
    for schedule in schedules:
        if schedule["metadata"]["uid"] != uid:
            continue
        name, keep = schedule["metadata"]["name"], schedule["spec"].get("keep", {})
        status: dict[str, Any] = {"lastSuccessfulTime": timestamp(datetime.now(UTC)), "message": None}
        if any(keep.values()) and stores.count(same_place(store)) > 1:
            status["message"] = "nothing was pruned: another schedule uses the same backup location"
        elif any(keep.values()):
            rules = [word for rule in ("last", *PERIODS) for word in (f"--keep-{rule}", str(keep.get(rule, 0)))]
            try:
                pruned = await operator.commands.run("backup", "prune", "--store", store, *rules, "--yes")
                if kept := len(pruned["untrusted"]):
                    status["message"] = f"backups kept without a valid signature from backup_signers: {kept}"
            except CpkitError as error:
                status["message"] = f"old backups were not pruned: {error}"
        await asyncio.to_thread(operator.objects.patch_status, SCHEDULES, name, status)


@kopf.on.delete(GROUP, VERSION, BACKUPS, when=lambda spec, **_: spec.get("deletionPolicy") == "Delete")
async def delete_backup(body: Any, memo: Any, retry: int, **_: Any) -> None:
    """Delete the data of a Backup whose deletionPolicy is Delete."""
    operator, status = memo.operator, body.get("status", {})
    if not status.get("backup"):
        return
    try:
        await asyncio.sleep(CASCADE_TIME)
        if await asyncio.to_thread(_deleted_in_cascade, operator.objects, body):
            return
        with operator.metrics.reconcile("backups"):
            where = ("--store", status["store"], "--ignore-not-found", "--yes")
            await operator.commands.run("backup", "delete", *where, name=status["backup"])
    except CpkitError as error:
        message = f"the backup's data was not deleted: {error}"
        with suppress(CpkitError):
            name = body["metadata"]["name"]
            await asyncio.to_thread(operator.objects.patch_status, BACKUPS, name, {"message": message})
        await post_event(operator, body, "DataNotDeleted", message)
        raise _later(error, retry) from error


def _deleted_in_cascade(objects: Objects, backup: Object) -> bool:
    verbs = next((resource["verbs"] for resource in objects.kinds() if resource["name"] == BACKUPS), ())
    return deleted_in_cascade(backup, objects.items(SCHEDULES), objects.namespace(), verbs)


async def sync_backups(operator: Operator, *_: Object) -> None:
    """Sync Backup objects with every backup location in use. An unreachable location is skipped."""
    backups = await asyncio.to_thread(operator.objects.items, BACKUPS)
    default = await asyncio.to_thread(operator.default_store)
    taken = {backup["metadata"]["name"] for backup in backups if backup.get("status", {}).get("backup")}
    for store in sorted({default, *(backup.get("status", {}).get("store", "") for backup in backups)} - {""}):
        with suppress(CpkitError), operator.metrics.reconcile("stores"):
            stored = (await operator.commands.run("backup", "list", "--store", store))["backups"]
            operator.metrics.publish_backups(store, stored)
            await asyncio.to_thread(_sync_store, operator.objects, stored, store, taken)


def _sync_store(objects: Objects, stored: Sequence[Object], store: str, taken: set[str]) -> None:
    """Create, update and delete Backups. Only those in `taken`, which predate the listing, can be missing from it."""
    changes = compare_backups(objects.items(BACKUPS), stored, store)
    for manifest in changes.create:
        name = manifest["name"].lower()
        objects.create(BACKUPS, "Backup", {"name": name}, {"backup": manifest["name"]})
        objects.patch_status(BACKUPS, name, backup_status(manifest, store))
    for name, manifest in changes.update.items():
        objects.patch_status(BACKUPS, name, backup_status(manifest, store))
    for name in taken.intersection(changes.delete):  # a damaged backup is not listed either, so keep the data
        objects.patch(BACKUPS, name, {"spec": {"deletionPolicy": "Retain"}})
        objects.delete(BACKUPS, name)
