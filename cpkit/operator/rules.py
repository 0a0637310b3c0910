"""What the operator reports, and when it acts; pure."""

import re
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from shlex import quote
from typing import Any, Literal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from croniter import croniter

from cpkit.change.components import running_versions
from cpkit.errors import UsageError
from cpkit.health.certificates import FAIL_DAYS, credentials, first_to_expire, format_days
from cpkit.health.checks import Finding, exit_code, group_findings
from cpkit.health.gate import format_tolerance
from cpkit.health.quorum import membership
from cpkit.pki.leaves import DAY, HeldLeaf, Renewal
from cpkit.snapshot.leaves import DueLeaf
from cpkit.snapshot.model import Snapshot
from cpkit.versions import Version

FIRST_RETRY, LAST_RETRY = timedelta(minutes=1), timedelta(hours=1)
LONGEST_TRY = timedelta(hours=12)  # after which nobody tries a Backup any more, whatever its status says
STATUSES: dict[int, Literal["True", "False", "Unknown"]] = {0: "True", 3: "False", 4: "Unknown"}


@dataclass(frozen=True)
class Condition:
    """A condition as Kubernetes' own objects have them."""

    type: str
    status: Literal["True", "False", "Unknown"]
    reason: str
    message: str


def health_conditions(snapshot: Snapshot, findings: Sequence[Finding]) -> tuple[Condition, ...]:
    """Whether the cluster is healthy, whether another node may fail, and whether certificates are valid."""
    certificates = [each for each in findings if each.check.startswith("certs.")]
    first = first_to_expire(credentials(snapshot))
    valid = f"the first expires in {format_days(first.days_left or 0.0)}" if first else "none was read"
    return (
        _judged("Healthy", findings, "AllChecksPassed", format_tolerance(snapshot)),
        _fault_tolerant(snapshot),
        _judged("CertificatesValid", certificates, "AllValid", valid),
    )


def _fault_tolerant(snapshot: Snapshot) -> Condition:
    members = membership(snapshot)
    if all(each.error for each in snapshot.etcd.statuses.values()):
        return Condition("FaultTolerant", "Unknown", "NoMemberAnswers", "no etcd member answers")
    if members.fault_tolerance:
        return Condition("FaultTolerant", "True", "SpareVoters", members.tolerance)
    text = members.tolerance if members.has_quorum else "etcd has no quorum"
    return Condition("FaultTolerant", "False", "NoSpareVoter", text)


def _judged(name: str, findings: Sequence[Finding], good: str, text: str) -> Condition:
    """A condition that is false or unknown because of the most urgent finding."""
    status = STATUSES[exit_code(findings)]
    if status == "True":
        return Condition(name, status, good, text)
    first = group_findings(findings)[0][0]
    reason = "".join(word.capitalize() for word in re.split(r"[._-]", first.check))
    return Condition(name, status, reason, f"{first.node or 'cluster'}: {first.text}. {first.hint}".rstrip(". "))


def with_times(
    conditions: Iterable[Condition], before: Sequence[Mapping[str, Any]], generation: int, now: datetime
) -> list[dict[str, Any]]:
    """Conditions for a status; the time of the last transition stays while the status is the same."""
    known = {each["type"]: each for each in before}
    written = []
    for each in conditions:
        earlier = known.get(each.type, {})
        since = earlier["lastTransitionTime"] if earlier.get("status") == each.status else timestamp(now)
        written.append(asdict(each) | {"lastTransitionTime": since, "observedGeneration": generation})
    return written


def timestamp(at: datetime) -> str:
    return at.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def in_window(windows: Sequence[Mapping[str, Any]], now: datetime) -> bool:
    """Whether a maintenance window is open; without any, always."""
    opened = ((last_time(each["start"], each["timeZone"], now), timedelta(hours=each["hours"])) for each in windows)
    return not windows or any(now < start + length for start, length in opened)


def last_time(schedule: str, zone: str, now: datetime) -> datetime:
    """The last time that a cron expression names, now included; UsageError if there is no such schedule or zone."""
    try:
        after = (now + timedelta(seconds=1)).astimezone(ZoneInfo(zone))
    except (ZoneInfoNotFoundError, ValueError) as error:
        raise UsageError(f"there is no time zone {zone!r}", hint="Name one as Europe/Paris, or UTC.") from error
    try:
        found: datetime = croniter(schedule, after).get_prev(datetime)
    except ValueError as error:
        raise UsageError(f"{schedule!r} is not a cron expression: {error}", hint="As in: 30 2 * * *") from error
    return found.astimezone(UTC)


def missed_run(spec: Mapping[str, Any], since: datetime, now: datetime) -> datetime | None:
    """The time of a run that is due; of several that were missed, only the last is caught up."""
    last = last_time(spec["schedule"], spec["timeZone"], now)
    return last if last > since and not spec["suspend"] else None


@dataclass(frozen=True)
class Due:
    """What the cluster needs by itself."""

    certificates: int = 0  # to renew, as they expire
    urgent: bool = False  # whether they cannot wait for a maintenance window
    alone: bool = False  # whether there is one control-plane node, without which there is no operator either
    running: frozenset[Version] = frozenset()  # the versions of API servers
    begun: bool = False  # whether an upgrade was cut off


RENEW, UPGRADE = "RenewingCertificates", "Upgrading"  # the reasons of changes, in CamelCase as conditions have them
QUIET = ("Idle", "Done")  # the reasons of a condition that nobody has to look at


@dataclass(frozen=True)
class Retry:
    """When a change that has failed is tried again; at once, if the spec has changed since."""

    failure: Condition
    failures: int  # in a row
    at: datetime
    generation: int

    def waits(self, generation: int, now: datetime) -> bool:
        return self.generation == generation and now < self.at


@dataclass(frozen=True)
class Change:
    """A command that brings the control plane nearer to its spec."""

    reason: str
    message: str
    words: tuple[str, ...]
    version: str = ""  # that all nodes have once it is done


def upgrading(reason: str, message: str = "", *, now: bool = False) -> Condition:
    """The condition that says what is being changed, or why nothing is."""
    return Condition("Upgrading", "True" if now else "False", reason, message)


def next_change(
    spec: Mapping[str, Any], applied: str, due: Due, failed: Mapping[str, Condition], now: datetime
) -> Change | Condition | None:
    """What is due now, certificates first; a condition if it has to wait, None if nothing is due.

    `applied` is the last version of the spec that all nodes have reached: what somebody has changed by hand since then
    is left alone. `failed` has the changes that are not tried again yet, by their reason.
    """
    version = spec.get("kubernetesVersion", "")
    wanted = [RENEW] if due.certificates else []
    wanted += [UPGRADE] if version not in {"", applied} else []
    if not wanted:
        return None
    if spec["paused"]:
        return upgrading("Paused", "changes wait, as spec.paused is set")
    left = [reason for reason in wanted if reason not in failed]
    if not left:
        return failed[wanted[0]]
    try:
        window = in_window(spec["maintenanceWindows"], now)
    except UsageError as error:
        return upgrading("InvalidWindow", f"{error}. {error.hint}")
    if RENEW in left and (window or due.urgent):
        return Change(RENEW, f"renewing {due.certificates} certificates", ("rotate-certs", "--yes"))
    # The rest of an upgrade that was cut off does not wait for the next window.
    begun = UPGRADE in left and due.begun and version in map(str, due.running)
    if not (window or begun):
        return upgrading("OutsideWindow", "changes wait for the next maintenance window")
    if due.running and Version.parse(version) < (newest := max(due.running)):
        return upgrading("Refused", f"the cluster runs {newest} already, which is newer than spec.kubernetesVersion")
    if due.alone and due.running != {Version.parse(version)}:
        text = f"the only control-plane node cannot upgrade itself: cpkit upgrade rolling --to {version}"
        return upgrading("Refused", text)
    words = ("upgrade", "rolling", "--to", version, "--max-unavailable", str(spec["maxUnavailable"]), "--yes")
    return Change(UPGRADE, f"upgrading to {version}", words, version)


def control_plane_status(
    snapshot: Snapshot,
    findings: Sequence[Finding],
    change: Condition,
    before: Mapping[str, Any],
    generation: int,
    now: datetime,
) -> dict[str, Any]:
    """The status that follows from the last reading, and from what is being changed."""
    members = membership(snapshot)
    healthy, tolerant, certificates = health_conditions(snapshot, findings)
    news = change.status == "True" or (healthy.status == "True" and change.reason not in QUIET)
    return {
        **before,
        "observedGeneration": generation,
        "lastReadTime": timestamp(datetime.fromtimestamp(snapshot.taken, UTC)),
        "kubernetesVersion": ", ".join(map(str, sorted({*running_versions(snapshot, "kube-apiserver")}))),
        "members": f"{len(members.healthy)}/{len(members.voters)}",
        "mayFail": members.fault_tolerance,
        "message": change.message if news else healthy.message,
        "conditions": with_times(
            (healthy, tolerant, certificates, change), before.get("conditions", ()), generation, now
        ),
    }


def unread_status(
    reason: str, change: Condition, before: Mapping[str, Any], generation: int, now: datetime
) -> dict[str, Any]:
    """The status while the nodes cannot even be asked; the rest of it is as old as its last reading."""
    names = ("Healthy", "FaultTolerant", "CertificatesValid")
    unknown = [Condition(name, "Unknown", "NodesNotRead", reason) for name in names]
    conditions = with_times((*unknown, change), before.get("conditions", ()), generation, now)
    return {**before, "message": reason, "conditions": conditions}


def count_expiring(snapshot: Snapshot, due: Iterable[DueLeaf], days: float) -> int:
    """How many of the certificates that are due expire; others differ from an inventory that may be out of date."""
    held = {each.fingerprint: each for node in snapshot.nodes.values() for each in node.certificates if not each.error}
    found = (held[each.fingerprint] for each in due if each.fingerprint in held)
    leaves = (HeldLeaf(each.path, each.fingerprint, each.not_before, each.not_after) for each in found)
    limit = snapshot.taken + days * DAY
    return sum(bool(Renewal().reason(each, snapshot.taken)) and each.not_after < limit for each in leaves)


def expires_soon(snapshot: Snapshot) -> bool:
    """Whether a certificate cannot wait for a maintenance window."""
    first = first_to_expire(credentials(snapshot))
    return first is not None and (first.days_left or 0.0) <= FAIL_DAYS


def retry_delay(failures: int) -> timedelta:
    """How long to wait after so many failures in a row: twice as long each time."""
    return min(FIRST_RETRY * 2 ** min(failures - 1, 16), LAST_RETRY)


@dataclass(frozen=True)
class BackupChanges:
    """What makes the cluster's Backups agree with a store."""

    create: tuple[Mapping[str, Any], ...]  # manifests that no Backup describes
    update: Mapping[str, Mapping[str, Any]]  # Backup -> the manifest that its status is behind of
    delete: tuple[str, ...]  # Backups whose data is gone


def compare_backups(
    backups: Sequence[Mapping[str, Any]], manifests: Sequence[Mapping[str, Any]], store: str
) -> BackupChanges:
    """Compare the Backups of one store with its catalogue."""
    running = any(each.get("status", {}).get("phase") == "Running" for each in backups)  # it may describe the newest
    ours = {
        each["status"]["backup"]: each
        for each in backups
        if each.get("status", {}).get("backup") and each["status"].get("store") == store
    }
    stored = {each["name"]: each for each in manifests}
    return BackupChanges(
        create=tuple(manifest for name, manifest in stored.items() if name not in ours and not running),
        update={
            each["metadata"]["name"]: stored[name]
            for name, each in ours.items()
            if name in stored and any(each["status"].get(key) != value for key, value in proofs(stored[name]).items())
        },
        delete=tuple(each["metadata"]["name"] for name, each in ours.items() if name not in stored),
    )


def proofs(manifest: Mapping[str, Any]) -> dict[str, str]:
    """When a backup was last read back and last restored by a drill, as far as it was."""
    times = {"verified": manifest["verified"], "drilled": manifest["proven"]}
    return {name: timestamp(datetime.fromisoformat(each["at"])) for name, each in times.items() if each}


def backup_status(manifest: Mapping[str, Any], store: str) -> dict[str, Any]:
    """The status of a Backup whose data is in a store."""
    return {
        "phase": "Completed",
        "message": "",
        "backup": manifest["name"],
        "store": store,
        "created": timestamp(datetime.fromisoformat(manifest["created"])),
        "revision": manifest["revision"],
        "size": manifest["snapshot"]["size"] + manifest["files"]["size"],
        "restore": f"cpkit restore etcd {quote(manifest['name'])} --store {quote(store)} --identity FILE -i INVENTORY",
        **proofs(manifest),
    }


def owner_of(backup: Mapping[str, Any]) -> str:
    """The uid of the schedule that has made a Backup; empty if none has."""
    owners = backup["metadata"].get("ownerReferences", ())
    return next((str(each["uid"]) for each in owners if each["kind"] == "BackupSchedule"), "")


def is_pending(backup: Mapping[str, Any], schedule: str, wanted: Mapping[str, Any], now: datetime) -> bool:
    """Whether a Backup of this schedule, given by its uid, is still tried as the schedule wants it now."""
    meta, status = backup["metadata"], backup.get("status", {})
    tried = now - datetime.fromisoformat(meta["creationTimestamp"]) < LONGEST_TRY
    ours = owner_of(backup) == schedule and backup["spec"] == wanted
    return ours and tried and not status.get("backup") and status.get("phase") != "Failed"


def deleted_in_cascade(
    backup: Mapping[str, Any],
    schedules: Sequence[Mapping[str, Any]],
    namespace: Mapping[str, Any],
    verbs: Container[str],
) -> bool:
    """Whether a Backup is deleted because its schedule, its namespace or the definition of its kind is.

    `verbs` are those that the API server has for Backups: none is created while their definition is being deleted.
    """
    alive = {each["metadata"]["uid"] for each in schedules if "deletionTimestamp" not in each["metadata"]}
    orphaned = owner_of(backup) not in {"", *alive}
    return orphaned or "deletionTimestamp" in namespace["metadata"] or "create" not in verbs
