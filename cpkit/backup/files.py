"""The tar archive of keys and configuration files that accompanies the etcd snapshot."""

import io
import re
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from cpkit.backup.archive import DamagedBackup
from cpkit.errors import Refused
from cpkit.layout.paths import ENCRYPTION, PKI
from cpkit.pki.authorities import SERVICE_ACCOUNT_PUBLIC, SHARED_FILES, require_matching_keys
from cpkit.snapshot.model import Snapshot

UNITS = tuple(
    f"/etc/systemd/system/{unit}.service"
    for unit in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
)
SETTINGS = tuple(f"/etc/kubernetes/{name}.yaml" for name in ("admission", "audit-policy", "authentication"))
NODE_FILES = (*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC, *UNITS, *SETTINGS)
SNAPSHOT_DIGEST = "snapshot.sha256"  # ties the snapshot to this archive; the unencrypted manifest can be forged
LARGEST_FILE = 1 << 20
SECRET = re.compile(
    rb"(^|[\s{,\"'])\w*(pass|password|secret|token|client-key-data)[\"']?\s*:\s*\S|PRIVATE KEY-----",
    re.MULTILINE | re.IGNORECASE,
)


def archive_name(path: str) -> str:
    """Return the name that a node's file has in a backup."""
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
    """Read the hosts file, and the group_vars and host_vars next to it."""
    yield f"inventory/{hosts.name}", hosts.read_bytes()
    for directory in ("group_vars", "host_vars"):
        for path in sorted((hosts.parent / directory).rglob("*")):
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
    """Unpack an archive in memory. Raise DamagedBackup if it is invalid or contains anything but regular files."""
    try:
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
            members = archive.getmembers()
            if irregular := next((entry for entry in members if not entry.isreg() or entry.issparse()), None):
                raise DamagedBackup(f"{irregular.name!r} in the backup's file archive is not a regular file")
            streams = {member.name: archive.extractfile(member) for member in members}
            return {name: file.read() for name, file in streams.items() if file}
    except (tarfile.TarError, EOFError) as error:
        raise DamagedBackup(f"the backup's file archive is damaged: {error}") from None


def require_consistent_files(files: Mapping[str, bytes], snapshot: Snapshot, node: str) -> None:
    """Refuse to back up CAs that differ between nodes or do not match their keys. They could not be restored."""
    digests = {name: facts.host.files for name, facts in snapshot.control_plane.items() if facts.host}
    for path, digest in digests.get(node, {}).items():
        other = next((name for name, theirs in digests.items() if theirs.get(path, digest) != digest), None)
        if other:
            raise Refused(
                f"{path} differs between {node} and {other}",
                hint="A backup of one node could not restore the other. See: cpkit health",
            )
    try:
        require_matching_keys({path: files[path].decode() for path in SHARED_FILES if path in files})
    except ValueError as error:
        raise Refused(f"{error}", node=node, hint="Restore the file from another node first.") from error
