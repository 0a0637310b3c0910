"""What a backup consists of, and which etcd member it is taken from.

A backup is three objects in a store: NAME.db.age is etcd's snapshot, NAME.tar.age holds the keys and settings of the
control plane, and NAME.json is the manifest. The manifest is written last, and once: without it there is no backup.
NAME.checks says when the backup was verified and drilled since, and NAME.sig is the cluster's signature.
"""

import io
import json
import re
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import MAXYEAR, MINYEAR, UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Literal, TypeVar

from pydantic import AfterValidator, TypeAdapter, ValidationError

from cpkit.errors import CpkitError, Exit, Refused, Unreachable
from cpkit.etcd.client import MemberClient, MemberStatus, range_end
from cpkit.inventory.spec import Name as ClusterName
from cpkit.inventory.spec import NodeName, parse_endpoint
from cpkit.pki.authorities import ENCRYPTION, PKI, SERVICE_ACCOUNT_PUBLIC, SHARED_FILES, require_matching_keys
from cpkit.snapshot.model import Snapshot

T = TypeVar("T")


class BackupError(CpkitError):
    """A backup could not be taken, stored or read."""


class DamagedBackup(BackupError):
    """The store does not hold what was put there, or it never was a sound backup; nothing may be restored from it."""

    code = Exit.REFUSED


class FailedDrill(DamagedBackup):
    """A restored backup does not hold what its manifest says, or cannot be read."""


class WrongKey(BackupError):
    """The key decrypts other backups, not this one."""

    code = Exit.REFUSED


class NoSuchBackup(BackupError):
    code = Exit.USAGE


MANIFEST, CHECKS, SIGNATURE = ".json", ".checks", ".sig"
# What is read from a store may be anybody's. More than these is refused; what cpkit writes is far below.
LARGEST_MANIFEST = 4 << 20
LARGEST_FILES = 64 << 20  # the archive of keys and settings, which is read into memory
TIME_FORMAT = "%Y%m%dT%H%M%SZ"
NAME = re.compile(r"(?P<cluster>[a-z0-9][a-z0-9-]*)-(?P<time>\d{8}T\d{6}Z)-r(?P<revision>\d+)")


@dataclass(frozen=True)
class Name:
    cluster: str
    created: datetime
    revision: int

    def __str__(self) -> str:
        return f"{self.cluster}-{self.created.astimezone(UTC).strftime(TIME_FORMAT)}-r{self.revision}"


def parse_name(text: str) -> Name | None:
    """Read a backup's name from its own text or that of one of its objects; None if it is neither."""
    match = NAME.fullmatch(text.partition(".")[0])
    try:
        return match and Name(
            match["cluster"], datetime.strptime(match["time"], TIME_FORMAT).replace(tzinfo=UTC), int(match["revision"])
        )
    except ValueError:  # the 99th of a month
        return None


def _comparable(time: datetime) -> datetime:
    """Reject a time that cannot be compared with others or converted to UTC."""
    if time.tzinfo is None or not MINYEAR < time.year < MAXYEAR:
        raise ValueError("it has no time zone or is out of range")
    return time


# Anybody may have written a manifest who can write to the store, so what it names is checked as in an inventory.
Text = Annotated[str, AfterValidator(lambda text: "".join(each if each.isprintable() else " " for each in text))]
Time = Annotated[datetime, AfterValidator(_comparable)]
Address = Annotated[str, AfterValidator(lambda text: str(IPv4Address(text)))]
EndpointText = Annotated[str, AfterValidator(lambda text: text and parse_endpoint(text) and text)]


@dataclass(frozen=True)
class Hash:
    """HashKV of a member at the backup's revision; it covers the keys from the compacted revision on."""

    node: NodeName
    hash: int
    revision: int
    compacted: int


@dataclass(frozen=True)
class Source:
    """The member that a snapshot came from."""

    node: NodeName
    member_id: Text
    leader: bool
    quorum: bool  # whether the cluster had one
    reason: Text  # why this member was chosen


@dataclass(frozen=True)
class Object:
    """An object as the store holds it, encrypted or not."""

    size: int
    sha256: str


@dataclass(frozen=True)
class DrillResult:
    """What a drill found in a restored backup."""

    seconds: float  # from the store to an API that serves
    revision: int
    hash: int | None  # HashKV at that revision; None if the manifest has none to compare with
    keys: int
    resources: int
    secrets: int  # that were decrypted
    kubernetes: str
    etcd: str
    steps: dict[str, float] = field(default_factory=dict)  # seconds of each
    unread: int = 0  # objects that only the cluster's KMS decrypts


@dataclass(frozen=True)
class Verification:
    at: Time
    by: Text
    drill: DrillResult | None = None


@dataclass(frozen=True)
class Checks:
    """When a backup was last read back and checked, and when it was last restored by a drill."""

    verified: Verification | None = None
    proven: Verification | None = None


@dataclass(frozen=True)
class Manifest:
    """What is known of a backup without its key; it holds no secret."""

    name: str
    cluster: ClusterName
    cluster_id: Text
    created: Time
    cpkit: Text
    kubernetes: Text
    etcd: Text
    storage_version: Text
    revision: int  # of the member just before its snapshot began
    source: Source
    hashes: tuple[Hash, ...]
    resources: dict[str, int] | None  # keys of each resource; None if they could not be counted
    newer: int = 0  # revisions that the snapshot may have beyond that, written while it began
    snapshot: Object = Object(0, "")
    files: Object = Object(0, "")
    encryption: Literal["recipients", "passphrase", "none"] = "none"
    recipients: tuple[Text, ...] = ()
    identity: str = ""  # the private key of this backup, encrypted with the passphrase
    without: tuple[Text, ...] = ()  # what was left out, and why
    nodes: dict[NodeName, Address] = field(default_factory=dict)  # of the control plane
    endpoint: EndpointText = ""
    verified: Verification | None = None  # as in Checks
    proven: Verification | None = None
    schema: Literal[1, 2] = 2  # 1 is read by schema1.py
    signer: str = ""  # the public key that signed the manifest, which does not say it itself

    def with_checks(self, checks: Checks) -> "Manifest":
        """Fill in the newer ones; earlier versions of cpkit wrote theirs into the manifest."""
        return replace(
            self, verified=_newest(self.verified, checks.verified), proven=_newest(self.proven, checks.proven)
        )

    @property
    def keys(self) -> int | None:
        return None if self.resources is None else sum(self.resources.values())

    @property
    def uncounted(self) -> bytes:
        """What the keys begin with that `resources` leaves out; nodes that took backups themselves kept notes there."""
        return b"/cpkit/" if self.schema == 1 else b""

    @property
    def size(self) -> int:
        return self.snapshot.size + self.files.size

    @property
    def objects(self) -> dict[str, Object]:
        """The objects by their names in the store."""
        if self.schema == 1:
            return {f"{self.name}.{'tar' if self.encryption == 'none' else 'cpkit'}": self.snapshot}
        ending = "" if self.encryption == "none" else ".age"
        return {f"{self.name}.db{ending}": self.snapshot, f"{self.name}.tar{ending}": self.files}


def _newest(*checks: Verification | None) -> Verification | None:
    return max((each for each in checks if each), key=lambda each: each.at, default=None)


def to_json(value: Manifest | Checks) -> bytes:
    fields = {name: content for name, content in asdict(value).items() if name != "signer"}
    return (json.dumps(fields, indent=2, default=datetime.isoformat) + "\n").encode()


def checks_from_json(data: bytes) -> Checks:
    """Read what is known of checks; nothing, if that is damaged: they can be repeated."""
    try:
        return TypeAdapter(Checks).validate_json(data)
    except ValidationError:
        return Checks()


def read_json(kind: type[T], data: bytes, name: str) -> T:
    try:
        return TypeAdapter(kind).validate_json(data)
    except ValidationError as error:
        first = error.errors()[0]
        place = ".".join(map(str, first["loc"]))
        raise DamagedBackup(f"{name}{MANIFEST} cannot be read: {place}: {first['msg']}") from None


def manifest_from_json(data: bytes, name: str) -> Manifest:
    manifest = read_json(Manifest, data, name)
    if manifest.name != name:
        raise DamagedBackup(f"{name}{MANIFEST} belongs to another backup, {manifest.name}")
    return replace(manifest, signer="")


UNITS = tuple(
    f"/etc/systemd/system/{unit}.service"
    for unit in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
)
SETTINGS = tuple(f"/etc/kubernetes/{name}.yaml" for name in ("admission", "audit-policy", "authentication"))
NODE_FILES = (*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC, *UNITS, *SETTINGS)
SNAPSHOT_DIGEST = "snapshot.sha256"  # of the stored snapshot: the manifest, which is not encrypted, proves nothing
LARGEST_FILE = 1 << 20
SECRET = re.compile(
    rb"(^|[\s{,\"'])\w*(pass|password|secret|token|client-key-data)[\"']?\s*:\s*\S|PRIVATE KEY-----",
    re.MULTILINE | re.IGNORECASE,
)


def archive_name(path: str) -> str:
    """Name a node's file as it is called in a backup."""
    if path == ENCRYPTION:
        return "encryption.yaml"
    if path.startswith(f"{PKI}/"):
        return f"pki/{path.removeprefix(f'{PKI}/')}"
    if path in (*UNITS, *SETTINGS):
        return f"{'units' if path in UNITS else 'config'}/{path.rpartition('/')[2]}"
    return f"node{path}"


def is_secret(name: str) -> bool:
    return name.endswith(".key") or name == "encryption.yaml"


def inventory_files(hosts: Path) -> Iterator[tuple[str, bytes]]:
    """Read the hosts file, and the group_vars and host_vars beside it."""
    yield f"inventory/{hosts.name}", hosts.read_bytes()
    for folder in ("group_vars", "host_vars"):
        for path in sorted((hosts.parent / folder).rglob("*")):
            if path.is_file() and not path.name.startswith(".") and path.stat().st_size <= LARGEST_FILE:
                yield f"inventory/{path.relative_to(hosts.parent)}", path.read_bytes()


def without_secrets(files: Mapping[str, bytes]) -> tuple[dict[str, bytes], tuple[str, ...]]:
    """Split files into those that may be stored unencrypted, and the names of the others."""
    secret = tuple(name for name, data in files.items() if is_secret(name) or SECRET.search(data))
    return {name: data for name, data in files.items() if name not in secret}, secret


def pack(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(data), 0o600
            archive.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


def unpack(data: bytes) -> dict[str, bytes]:
    """Read the files of an archive into memory; DamagedBackup if it is none, or has what cpkit never packs."""
    try:
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
            members = archive.getmembers()
            if strange := next((each for each in members if not each.isreg() or each.issparse()), None):
                raise DamagedBackup(f"the archive of keys and settings has {strange.name!r}, which is no plain file")
            found = {member.name: archive.extractfile(member) for member in members}
            return {name: file.read() for name, file in found.items() if file}
    except (tarfile.TarError, EOFError) as error:
        raise DamagedBackup(f"the archive of keys and settings is damaged: {error}") from None


def require_consistent_files(files: Mapping[str, bytes], snapshot: Snapshot, node: str) -> None:
    """Refuse to back up CAs that differ between nodes or do not fit their keys: they would restore nothing."""
    digests = {name: facts.host.files for name, facts in snapshot.control_plane.items() if facts.host}
    for path, mine in digests.get(node, {}).items():
        other = next((name for name, held in digests.items() if held.get(path, mine) != mine), None)
        if other:
            raise Refused(
                f"{node} and {other} hold different {path}",
                hint="A backup of one would not restore the other. See: cpkit health",
            )
    try:
        require_matching_keys({path: files[path].decode() for path in SHARED_FILES if path in files})
    except ValueError as error:
        raise Refused(f"{error}", node=node, hint="Restore the file from another node first.") from error


OTHER_KEYS = "(not of Kubernetes)"
ALL_KEYS = b"\0"


def count_resources(member: MemberClient, revision: int, *, uncounted: bytes = b"") -> dict[str, int]:
    """Count the keys of each resource at a revision, without reading values: two small calls for each."""
    found: dict[str, int] = {}
    start, end = b"/registry/", range_end(b"/registry/")
    while keys := member.keys(start, end, revision=revision, limit=1):
        prefix = _resource_prefix(keys[0])
        start = range_end(prefix)
        name = prefix.decode("utf-8", "replace").removeprefix("/registry/").rstrip("/")
        found[name] = member.count(prefix, start, revision=revision)
    others = member.count(ALL_KEYS, ALL_KEYS, revision=revision) - sum(found.values())
    if uncounted:
        others -= member.count(uncounted, range_end(uncounted), revision=revision)
    return found | ({OTHER_KEYS: others} if others else {})


def _resource_prefix(key: bytes) -> bytes:
    """Cut /registry/pods/… after the resource; groups with a dot, and services, have their resources one level down."""
    words = key.split(b"/")
    length = 4 if len(words) > 4 and (b"." in words[2] or words[2] == b"services") else 3
    return b"/".join(words[:length]) + (b"/" if len(words) > length else b"")


CAUGHT_UP = 100  # log entries a member may be behind while others write


def choose_member(snapshot: Snapshot, *, only: str = "") -> Source:
    """Choose a healthy, caught-up follower, else the leader; without quorum the survivor that has seen most.

    A snapshot needs no quorum. Raises with every member's reason if none is fit, or if the one named is not.
    """
    statuses = snapshot.etcd.statuses
    if only and only not in statuses:
        raise Refused(f"{only} is not a control-plane node of {snapshot.plan.cluster}")
    problems = {name: _problem(name, statuses) for name in ([only] if only else statuses)}
    fit = {name: statuses[name] for name, problem in problems.items() if not problem}
    if not fit:
        kind = Unreachable if all(statuses[name].error for name in problems) else Refused
        reasons = "; ".join(f"{name} {problem}" for name, problem in problems.items())
        raise kind(f"no member can be backed up: {reasons}", hint="See: cpkit health")
    connected = {name: status for name, status in fit.items() if not status.linearizable}
    if connected:
        name = min(connected, key=lambda name: (_leads(fit[name]), fit[name].seconds, name))
        reason = "the leader: no other voter is caught up" if _leads(fit[name]) else "a follower that is caught up"
    else:
        name = max(fit, key=lambda name: (max(fit[name].terms, default=0), fit[name].applied, fit[name].revision))
        reason = "the most advanced member that answers; the cluster has no quorum"
    return Source(name, fit[name].id, _leads(fit[name]), bool(connected), "chosen by --member" if only else reason)


def _problem(name: str, statuses: Mapping[str, MemberStatus]) -> str:
    """Say why a member may not be the source; "" if it may."""
    status = statuses[name]
    if status.error:
        return f"does not answer ({status.error})"
    if status.learner:
        return "is a learner"
    if "CORRUPT" in status.alarms:
        return "has raised the alarm CORRUPT"
    answering = [each for each in statuses.values() if not each.error]
    behind = max(each.index for each in answering) - status.applied
    # Without quorum nobody can catch up: the most advanced survivor is chosen, however far behind the others are.
    if behind > CAUGHT_UP and any(not each.linearizable for each in answering):
        return f"lags by {behind} log entries"
    comparable = [each.hash for each in answering if each.hash is not None and each.compacted == status.compacted]
    if status.hash is not None and comparable.count(status.hash) * 2 <= len(comparable):
        return "holds other keys than the majority"
    return ""


def _leads(status: MemberStatus) -> bool:
    return status.leader == status.id


def refuse_minority(node: str, hashes: Sequence[Hash]) -> None:
    """Refuse a source that hashes otherwise than most members with the same history."""
    own = next((each for each in hashes if each.node == node), None)
    if own is None:
        return
    comparable = [each for each in hashes if each.compacted == own.compacted]
    others = [each.node for each in comparable if each.hash != own.hash]
    if len(others) * 2 >= len(comparable):
        raise Refused(
            f"holds other keys at revision {own.revision} than {', '.join(others)}",
            node=node,
            hint="One of them is corrupt. See cpkit health, and name a healthy one: --member NODE",
        )


def now() -> datetime:
    """Return the time, to the second."""
    return datetime.now(UTC).replace(microsecond=0)
