"""Pure functions that decide what the operator reports and when it acts."""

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
LONGEST_TRY = timedelta(hours=12)  # an older Backup is no longer pending, whatever its status says
STATUSES: dict[int, Literal["True", "False", "Unknown"]] = {0: "True", 3: "False", 4: "Unknown"}


@dataclass(frozen=True)
class Condition:
    """A Kubernetes-style status condition."""

    type: str
    status: Literal["True", "False", "Unknown"]
    reason: str
    message: str


def health_conditions(snapshot: Snapshot, findings: Sequence[Finding]) -> tuple[Condition, ...]:
    """Return the Healthy, FaultTolerant and CertificatesValid conditions."""
    certificates = [finding for finding in findings if finding.check.startswith("certs.")]
    first = first_to_expire(credentials(snapshot))
    valid = (
        f"the next certificate expires in {format_days(first.days_left or 0.0)}"
        if first
        else "no certificate is readable"
    )
    return (
        _judged("Healthy", findings, "AllChecksPassed", format_tolerance(snapshot)),
        _fault_tolerant(snapshot),
        _judged("CertificatesValid", certificates, "AllValid", valid),
    )


def _fault_tolerant(snapshot: Snapshot) -> Condition:
    members = membership(snapshot)
    if all(status.error for status in snapshot.etcd.statuses.values()):
        return Condition("FaultTolerant", "Unknown", "NoMemberAnswers", "no etcd member is reachable")
    if members.fault_tolerance:
        return Condition("FaultTolerant", "True", "SpareVoters", members.tolerance)
    text = members.tolerance if members.has_quorum else "etcd has no quorum"
    return Condition("FaultTolerant", "False", "NoSpareVoter", text)


def _judged(name: str, findings: Sequence[Finding], good: str, text: str) -> Condition:
    """Return a condition that is True, or that takes its reason and message from the most urgent finding."""
    status = STATUSES[exit_code(findings)]
    if status == "True":
        return Condition(name, status, good, text)
    first = group_findings(findings)[0][0]
    reason = "".join(word.capitalize() for word in re.split(r"[._-]", first.check))
    return Condition(name, status, reason, f"{first.node or 'cluster'}: {first.text}. {first.hint}".rstrip(". "))


def with_times(
    conditions: Iterable[Condition], before: Sequence[Mapping[str, Any]], generation: int, now: datetime
) -> list[dict[str, Any]]:
    """Add timestamps to conditions. lastTransitionTime changes only when a condition's status does."""
    known = {condition["type"]: condition for condition in before}
    written = []
    for condition in conditions:
        earlier = known.get(condition.type, {})
        since = earlier["lastTransitionTime"] if earlier.get("status") == condition.status else timestamp(now)
        written.append(asdict(condition) | {"lastTransitionTime": since, "observedGeneration": generation})
    return written


def timestamp(at: datetime) -> str:
    return at.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def in_window(windows: Sequence[Mapping[str, Any]], now: datetime) -> bool:
    """Return whether a maintenance window is open. Without any windows, changes are always allowed."""
    starts = ((last_time(window["start"], window["timeZone"], now), window["hours"]) for window in windows)
    return not windows or any(now < start + timedelta(hours=hours) for start, hours in starts)


def last_time(schedule: str, zone: str, now: datetime) -> datetime:
    """Return the latest time up to `now` that matches a cron expression; raise UsageError for invalid input."""
    try:
        after = (now + timedelta(seconds=1)).astimezone(ZoneInfo(zone))
    except (ZoneInfoNotFoundError, ValueError) as error:
        raise UsageError(f"unknown time zone {zone!r}", hint="Use an IANA name such as Europe/Paris or UTC.") from error
    try:
        previous: datetime = croniter(schedule, after).get_prev(datetime)
    except ValueError as error:
        raise UsageError(f"{schedule!r} is not a cron expression: {error}", hint="Example: 30 2 * * *") from error
    return previous.astimezone(UTC)


def missed_run(spec: Mapping[str, Any], since: datetime, now: datetime) -> datetime | None:
    """Return the time of the run that is due, if any. Of several missed runs, only the latest is made up."""
    last = last_time(spec["schedule"], spec["timeZone"], now)
    return last if last > since and not spec["suspend"] else None


@dataclass(frozen=True)
class Due:
    """The state of the cluster that decides which change is due."""

    certificates: int = 0  # the number of expiring certificates
    urgent: bool = False  # they expire too soon to wait for a maintenance window
    alone: bool = False  # there is one control-plane node, so the operator goes down with it
    running: frozenset[Version] = frozenset()  # the API servers' versions
    begun: bool = False  # an upgrade was interrupted


RENEW, UPGRADE = "RenewingCertificates", "Upgrading"  # condition reasons for the two kinds of change
QUIET = ("Idle", "Done")  # condition reasons that need no attention


@dataclass(frozen=True)
class Retry:
    """When to retry a failed change. A change to the spec retries it immediately."""

    failure: Condition
    failures: int  # consecutive failures
    at: datetime
    generation: int

    def waits(self, generation: int, now: datetime) -> bool:
        return self.generation == generation and now < self.at


@dataclass(frozen=True)
class Change:
    """A command that moves the control plane toward its spec."""

    reason: str
    message: str
    words: tuple[str, ...]
    version: str = ""  # the version that all nodes run afterward


def upgrading(reason: str, message: str = "", *, now: bool = False) -> Condition:
    """Return the Upgrading condition, which reports the current change or why there is none."""
    return Condition("Upgrading", "True" if now else "False", reason, message)


def next_change(
    spec: Mapping[str, Any], applied: str, due: Due, failed: Mapping[str, Condition], now: datetime
) -> Change | Condition | None:
    """Return the change that is due, certificates first; a condition if it must wait; or None if nothing is due.

    `applied` is the last spec version that all nodes reached, so a later manual version change is left alone.
    `failed` holds the changes that are waiting to be retried, keyed by reason.
    """
    version = spec.get("kubernetesVersion", "")
    wanted = [RENEW] if due.certificates else []
    wanted += [UPGRADE] if version not in {"", applied} else []
    if not wanted:
        return None
    if spec["paused"]:
        return upgrading("Paused", "changes are on hold because spec.paused is set")
    left = [reason for reason in wanted if reason not in failed]
    if not left:
        return failed[wanted[0]]
    try:
        window = in_window(spec["maintenanceWindows"], now)
    except UsageError as error:
        return upgrading("InvalidWindow", f"{error}. {error.hint}")
    if RENEW in left and (window or due.urgent):
        return Change(RENEW, f"renewing {due.certificates} certificates", ("rotate-certs", "--yes"))
    # An interrupted upgrade resumes without waiting for the next window.
    begun = UPGRADE in left and due.begun and version in map(str, due.running)
    if not (window or begun):
        return upgrading("OutsideWindow", "changes are waiting for the next maintenance window")
    if due.running and Version.parse(version) < (newest := max(due.running)):
        return upgrading("Refused", f"the cluster already runs {newest}, which is newer than spec.kubernetesVersion")
    if due.alone and due.running != {Version.parse(version)}:
        text = f"the operator cannot upgrade a single control-plane node; run: cpkit upgrade rolling --to {version}"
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
    """Build the ControlPlane's status from the latest snapshot and the change in progress."""
    members = membership(snapshot)
    healthy, tolerant, certificates = health_conditions(snapshot, findings)
    show_change = change.status == "True" or (healthy.status == "True" and change.reason not in QUIET)
    return {
        **before,
        "observedGeneration": generation,
        "lastReadTime": timestamp(datetime.fromtimestamp(snapshot.taken, UTC)),
        "kubernetesVersion": ", ".join(map(str, sorted({*running_versions(snapshot, "kube-apiserver")}))),
        "members": f"{len(members.healthy)}/{len(members.voters)}",
        "mayFail": members.fault_tolerance,
        "message": change.message if show_change else healthy.message,
        "conditions": with_times(
            (healthy, tolerant, certificates, change), before.get("conditions", ()), generation, now
        ),
    }


def unread_status(
    reason: str, change: Condition, before: Mapping[str, Any], generation: int, now: datetime
) -> dict[str, Any]:
    """Build the status for when the nodes cannot be read. The other fields keep their last values."""
    names = ("Healthy", "FaultTolerant", "CertificatesValid")
    unknown = [Condition(name, "Unknown", "NodesNotRead", reason) for name in names]
    conditions = with_times((*unknown, change), before.get("conditions", ()), generation, now)
    return {**before, "message": reason, "conditions": conditions}


def count_expiring(snapshot: Snapshot, due: Iterable[DueLeaf], days: float) -> int:
    """Count the due certificates that are expiring. The others only differ from an inventory that may be stale."""
    installed = {
        cert.fingerprint: HeldLeaf(cert.path, cert.fingerprint, cert.not_before, cert.not_after)
        for node in snapshot.nodes.values()
        for cert in node.certificates
        if not cert.error
    }
    leaves = (installed[leaf.fingerprint] for leaf in due if leaf.fingerprint in installed)
    limit = snapshot.taken + days * DAY
    return sum(bool(Renewal().reason(leaf, snapshot.taken)) and leaf.not_after < limit for leaf in leaves)


def expires_soon(snapshot: Snapshot) -> bool:
    """Return whether a certificate expires too soon to wait for a maintenance window."""
    first = first_to_expire(credentials(snapshot))
    return first is not None and (first.days_left or 0.0) <= FAIL_DAYS


def retry_delay(failures: int) -> timedelta:
    """Return the delay after a number of consecutive failures. It doubles each time."""
    return min(FIRST_RETRY * 2 ** min(failures - 1, 16), LAST_RETRY)


@dataclass(frozen=True)
class BackupChanges:
    """The changes that bring Backup objects in line with a backup location."""

    create: tuple[Mapping[str, Any], ...]  # manifests that no Backup describes
    update: Mapping[str, Mapping[str, Any]]  # Backup name -> the manifest that is newer than its status
    delete: tuple[str, ...]  # Backups whose data is missing


def compare_backups(
    backups: Sequence[Mapping[str, Any]], manifests: Sequence[Mapping[str, Any]], store: str
) -> BackupChanges:
    """Compare the Backups for one location with the manifests stored there."""
    # A running Backup may already have written the newest manifest.
    running = any(backup.get("status", {}).get("phase") == "Running" for backup in backups)
    ours = {
        backup["status"]["backup"]: backup
        for backup in backups
        if backup.get("status", {}).get("backup") and backup["status"].get("store") == store
    }
    stored = {manifest["name"]: manifest for manifest in manifests}
    return BackupChanges(
        create=tuple(manifest for name, manifest in stored.items() if name not in ours and not running),
        update={
            backup["metadata"]["name"]: stored[name]
            for name, backup in ours.items()
            if name in stored and any(backup["status"].get(key) != value for key, value in proofs(stored[name]).items())
        },
        delete=tuple(backup["metadata"]["name"] for name, backup in ours.items() if name not in stored),
    )


def proofs(manifest: Mapping[str, Any]) -> dict[str, str]:
    """Return when a backup was last verified and last drilled, omitting what never happened."""
    times = {"verified": manifest["verified"], "drilled": manifest["proven"]}
    return {name: timestamp(datetime.fromisoformat(proof["at"])) for name, proof in times.items() if proof}


def backup_status(manifest: Mapping[str, Any], store: str) -> dict[str, Any]:
    """Return the status of a completed Backup."""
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
    """Return the UID of the schedule that created a Backup, or "" if none did."""
    owners = backup["metadata"].get("ownerReferences", ())
    return next((str(owner["uid"]) for owner in owners if owner["kind"] == "BackupSchedule"), "")


def is_pending(backup: Mapping[str, Any], schedule: str, wanted: Mapping[str, Any], now: datetime) -> bool:
    """Return whether a Backup belongs to this schedule UID, matches its current spec, and is still being attempted."""
    meta, status = backup["metadata"], backup.get("status", {})
    recent = now - datetime.fromisoformat(meta["creationTimestamp"]) < LONGEST_TRY
    ours = owner_of(backup) == schedule and backup["spec"] == wanted
    return ours and recent and not status.get("backup") and status.get("phase") != "Failed"


def deleted_in_cascade(
    backup: Mapping[str, Any],
    schedules: Sequence[Mapping[str, Any]],
    namespace: Mapping[str, Any],
    verbs: Container[str],
) -> bool:
    """Return whether a Backup is being deleted along with its schedule, its namespace or its CRD.

    `verbs` are the API server's verbs for Backups. They lack "create" while the CRD is being deleted.
    """
    alive = {schedule["metadata"]["uid"] for schedule in schedules if "deletionTimestamp" not in schedule["metadata"]}
    orphaned = owner_of(backup) not in {"", *alive}
    return orphaned or "deletionTimestamp" in namespace["metadata"] or "create" not in verbs
