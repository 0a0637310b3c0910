"""The backup format: names, the manifest, and errors.

A backup is three objects in a backup location. NAME.db.age is the etcd snapshot, NAME.tar.age contains the control
plane's keys and configuration, and NAME.json is the manifest. The manifest is written last and only once; without it,
the backup does not exist. NAME.checks records later verifications and drills, and NAME.sig is the cluster's signature.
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
    """The stored data differs from what was written, or was never a valid backup. It must not be restored."""

    code = Exit.REFUSED


class FailedDrill(DamagedBackup):
    """A restored backup is unreadable or does not match its manifest."""


class WrongKey(BackupError):
    """The key does not decrypt this backup."""

    code = Exit.REFUSED


class NoSuchBackup(BackupError):
    code = Exit.USAGE


MANIFEST, CHECKS, SIGNATURE = ".json", ".checks", ".sig"
# Size limits for untrusted data from a backup location. What cpkit writes is far smaller.
LARGEST_MANIFEST = 4 << 20
LARGEST_FILES = 64 << 20  # the archive of keys and configuration, which is read into memory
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
    """Parse the name of a backup or of one of its objects. Return None for any other name."""
    match = NAME.fullmatch(text.partition(".")[0])
    try:
        return match and Name(
            match["cluster"], datetime.strptime(match["time"], TIME_FORMAT).replace(tzinfo=UTC), int(match["revision"])
        )
    except ValueError:  # an impossible date
        return None


def _comparable(time: datetime) -> datetime:
    """Reject a time that cannot be compared with others or converted to UTC."""
    if time.tzinfo is None or not MINYEAR < time.year < MAXYEAR:
        raise ValueError("time has no time zone or is out of range")
    return time


# Anyone with write access to the backup location can forge a manifest, so it is validated like an inventory.
Text = Annotated[str, AfterValidator(lambda text: "".join(char if char.isprintable() else " " for char in text))]
Time = Annotated[datetime, AfterValidator(_comparable)]
Address = Annotated[str, AfterValidator(lambda text: str(IPv4Address(text)))]
EndpointText = Annotated[str, AfterValidator(lambda text: text and parse_endpoint(text) and text)]


@dataclass(frozen=True)
class Hash:
    """A member's HashKV at the backup's revision. It covers the history since the compacted revision."""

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
    quorum: bool  # whether the cluster had quorum
    reason: Text  # why this member was chosen


@dataclass(frozen=True)
class Object:
    """The size and checksum of an object as stored, whether or not it is encrypted."""

    size: int
    sha256: str


@dataclass(frozen=True)
class DrillResult:
    """The result of a restore drill."""

    seconds: float  # from reading the backup until the API server is ready
    revision: int
    hash: int | None  # HashKV at that revision; None if the manifest has none to compare with
    keys: int
    resources: int
    secrets: int  # number of Secrets decrypted
    kubernetes: str
    etcd: str
    steps: dict[str, float] = field(default_factory=dict)  # step -> seconds
    unread: int = 0  # objects that only the cluster's KMS decrypts


@dataclass(frozen=True)
class Verification:
    at: Time
    by: Text
    drill: DrillResult | None = None


@dataclass(frozen=True)
class Checks:
    """When a backup was last verified, and when it last passed a restore drill."""

    verified: Verification | None = None
    proven: Verification | None = None


@dataclass(frozen=True)
class Manifest:
    """A backup's metadata. It is not encrypted and contains no plaintext secrets."""

    name: str
    cluster: ClusterName
    cluster_id: Text
    created: Time
    cpkit: Text
    kubernetes: Text
    etcd: Text
    storage_version: Text
    revision: int  # the member's revision just before the snapshot started
    source: Source
    hashes: tuple[Hash, ...]
    resources: dict[str, int] | None  # resource -> number of keys; None if they could not be counted
    newer: int = 0  # later revisions that the snapshot may include, written while it was starting
    snapshot: Object = Object(0, "")
    files: Object = Object(0, "")
    encryption: Literal["recipients", "passphrase", "none"] = "none"
    recipients: tuple[Text, ...] = ()
    identity: str = ""  # the private key of this backup, encrypted with the passphrase
    without: tuple[Text, ...] = ()  # what was omitted, and why
    nodes: dict[NodeName, Address] = field(default_factory=dict)  # control-plane nodes
    endpoint: EndpointText = ""
    verified: Verification | None = None  # as in Checks
    proven: Verification | None = None
    schema: Literal[1, 2] = 2  # 1 is read by schema1.py
    signer: str = ""  # the public key that signed the manifest; never read from the manifest itself

    def with_checks(self, checks: Checks) -> "Manifest":
        """Keep the newer of each check. Earlier releases recorded checks in the manifest."""
        return replace(
            self, verified=_newest(self.verified, checks.verified), proven=_newest(self.proven, checks.proven)
        )

    @property
    def keys(self) -> int | None:
        return None if self.resources is None else sum(self.resources.values())

    @property
    def uncounted(self) -> bytes:
        """The key prefix that `resources` excludes. Schema 1 backups taken by nodes stored notes under it."""
        return b"/cpkit/" if self.schema == 1 else b""

    @property
    def size(self) -> int:
        return self.snapshot.size + self.files.size

    @property
    def objects(self) -> dict[str, Object]:
        """The backup's objects, by their names in the backup location."""
        if self.schema == 1:
            return {f"{self.name}.{'tar' if self.encryption == 'none' else 'cpkit'}": self.snapshot}
        ending = "" if self.encryption == "none" else ".age"
        return {f"{self.name}.db{ending}": self.snapshot, f"{self.name}.tar{ending}": self.files}


def _newest(*checks: Verification | None) -> Verification | None:
    return max((check for check in checks if check), key=lambda check: check.at, default=None)


def to_json(value: Manifest | Checks) -> bytes:
    fields = {name: content for name, content in asdict(value).items() if name != "signer"}
    return (json.dumps(fields, indent=2, default=datetime.isoformat) + "\n").encode()


def checks_from_json(data: bytes) -> Checks:
    """Parse recorded checks. Invalid data is ignored, because the checks can be repeated."""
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
        raise DamagedBackup(f"{name}{MANIFEST} is invalid: {place}: {first['msg']}") from None


def manifest_from_json(data: bytes, name: str) -> Manifest:
    manifest = read_json(Manifest, data, name)
    if manifest.name != name:
        raise DamagedBackup(f"{name}{MANIFEST} belongs to another backup, {manifest.name}")
    return replace(manifest, signer="")


def now() -> datetime:
    """Return the current time, truncated to seconds."""
    return datetime.now(UTC).replace(microsecond=0)
