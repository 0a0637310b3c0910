"""The keys and settings in a backup, by their places on a node."""

from collections.abc import Mapping

from cpkit.backup.files import archive_name
from cpkit.backup.kubeadm import manifest_flags
from cpkit.backup.verify import VerifiedBackup
from cpkit.pki.authorities import BACKUP_KEY, CA_KEYS, SERVICE_ACCOUNT_PUBLIC, SHARED_FILES
from cpkit.snapshot.etcd import API_SERVER
from cpkit.systemd import read_flags

COMPARED_FILES = (*SHARED_FILES, SERVICE_ACCOUNT_PUBLIC)  # the nodes must hold them as the backup does
UNIT, MANIFEST = map(archive_name, ("/etc/systemd/system/kube-apiserver.service", API_SERVER))


def api_server_flags(files: Mapping[str, bytes]) -> dict[str, str]:
    """The flags of the API server, from its unit or else its manifest."""
    if UNIT in files:
        return read_flags(files[UNIT].decode())
    return manifest_flags(files[MANIFEST].decode()) if MANIFEST in files else {}


def key_files(backup: VerifiedBackup) -> dict[str, str]:
    """The CAs and keys in a backup, by their paths on a node."""
    held, paths = backup.files, (*COMPARED_FILES, BACKUP_KEY)
    return {path: held[archive_name(path)].decode() for path in paths if archive_name(path) in held}


def missing_keys(backup: VerifiedBackup) -> list[str]:
    """What a backup lacks of them; nothing if only the keys of CAs are kept elsewhere."""
    missing = [path for path in COMPARED_FILES if archive_name(path) not in backup.files]
    return [archive_name(path) for path in missing] if set(missing) - set(CA_KEYS) else []
