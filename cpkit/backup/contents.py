"""Look up keys and configuration in a verified backup."""

from collections.abc import Mapping

from cpkit.backup.files import archive_name
from cpkit.backup.kubeadm import manifest_flags
from cpkit.backup.verify import VerifiedBackup
from cpkit.pki.authorities import BACKUP_KEY, CA_KEYS, SERVICE_ACCOUNT_PUBLIC, SHARED_FILES
from cpkit.snapshot.etcd import API_SERVER
from cpkit.systemd import read_flags

COMPARED_FILES = (*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC)  # these must be identical on the nodes and in the backup
UNIT, MANIFEST = map(archive_name, ("/etc/systemd/system/kube-apiserver.service", API_SERVER))


def api_server_flags(files: Mapping[str, bytes]) -> dict[str, str]:
    """Return the API server's flags, from its systemd unit or else from its static Pod manifest."""
    if UNIT in files:
        return read_flags(files[UNIT].decode())
    return manifest_flags(files[MANIFEST].decode()) if MANIFEST in files else {}


def key_files(backup: VerifiedBackup) -> dict[str, str]:
    """Return the CAs and keys in a backup, by their paths on a node."""
    files, paths = backup.files, (*COMPARED_FILES, BACKUP_KEY)
    return {path: files[archive_name(path)].decode() for path in paths if archive_name(path) in files}


def missing_keys(backup: VerifiedBackup) -> list[str]:
    """List the CAs and keys that a backup lacks. The list is empty if only the keys of external CAs are missing."""
    missing = [path for path in COMPARED_FILES if archive_name(path) not in backup.files]
    return [archive_name(path) for path in missing] if set(missing) - set(CA_KEYS) else []
