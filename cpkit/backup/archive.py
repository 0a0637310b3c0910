"""What a backup consists of, and which etcd member it is taken from.

A backup is three objects in a store: NAME.db.age is etcd's snapshot, NAME.tar.age holds the keys and settings of the
control plane, and NAME.json is the manifest. The manifest is written last, and once: without it there is no backup.
NAME.checks says when the backup was verified and drilled since, and NAME.sig is the cluster's signature.
"""

import json
import re
from dataclasses import asdict, dataclass, field, replace
from datetime import MAXYEAR, MINYEAR, UTC, datetime
from ipaddress import IPv4Address
from typing import Annotated, Literal, TypeVar

from pydantic import AfterValidator, TypeAdapter, ValidationError

from cpkit.errors import CpkitError, Exit
from cpkit.inventory.spec import Name as ClusterName
from cpkit.inventory.validators import NodeName, parse_endpoint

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


def now() -> datetime:
    """Return the time, to the second."""
    return datetime.now(UTC).replace(microsecond=0)
