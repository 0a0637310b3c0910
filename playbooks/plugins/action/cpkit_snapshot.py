"""Decrypt a backup's etcd snapshot, and stream it into a root-only directory on the node."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from ansible.errors import AnsibleActionFail
from ansible.plugins.action import ActionBase

from cpkit.backup.catalog import Trust
from cpkit.backup.keys import key_from_texts
from cpkit.backup.store import open_store
from cpkit.backup.verify import read_snapshot
from cpkit.errors import CpkitError
from cpkit.inventory.load import load_inventory
from cpkit.operations.restore.checks import choose_backup
from cpkit.processes import read_secrets
from cpkit.ssh import Connection, connect

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cpkit.inventory.cluster import Cluster

SLOWEST = 1 << 20  # bytes per second; a slower transfer times out

# This runs on the node as root. The snapshot gets its final name only after it is verified and synced to disk.
RECEIVE = r"""
import hashlib, json, os, sys, tempfile
folder, sha256, size, look = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4] == "look"
path = os.path.join(folder, sha256 + ".db")

def read(stream, target=None):
    digest = hashlib.sha256()
    for data in iter(lambda: stream.read(1 << 20), b""):
        digest.update(data)
        if target:
            target.write(data)
    return digest.hexdigest()

if look:
    present = os.path.isfile(path) and not os.path.islink(path) and read(open(path, "rb")) == sha256
    print(json.dumps({"present": present}))
    sys.exit(0)
os.umask(0o077)
os.makedirs(folder, mode=0o700, exist_ok=True)
os.chmod(folder, 0o700)
for name in os.listdir(folder):
    if name != sha256 + ".db":
        os.unlink(os.path.join(folder, name))
descriptor, temporary = tempfile.mkstemp(dir=folder, prefix=".part-")
try:
    with os.fdopen(descriptor, "wb") as target:
        received, arrived = read(sys.stdin.buffer, target), target.tell()
        target.flush()
        os.fsync(target.fileno())
    if received != sha256:
        sys.exit("received %d of %d bytes" % (arrived, size) if arrived != size else "its SHA-256 does not match")
    os.rename(temporary, path)
except BaseException:
    if os.path.exists(temporary):
        os.unlink(temporary)
    raise
directory = os.open(folder, os.O_RDONLY)
os.fsync(directory)
print(json.dumps({"present": True}))
"""


class ActionModule(ActionBase):
    """Reads the key from an inherited descriptor. The snapshot is never written to the controller's disk."""

    TRANSFERS_FILES = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Send the snapshot, unless the node already has it."""
        super().run(tmp, task_vars)
        variables = task_vars or {}
        cluster = load_inventory(variables["inventory_file"]).with_sudo_password(self._play_context.become_pass or "")
        node = next(node for node in cluster.control_plane if node.name == variables["inventory_hostname"])
        try:
            with connect(node) as connection:
                present = self._receive(connection, "look")
                if not present and not self._task.check_mode:
                    self._send(connection, cluster)
        except CpkitError as error:
            raise AnsibleActionFail(f"{error}. {error.hint}".strip()) from error
        return {"changed": not present}

    def _send(self, connection: Connection, cluster: Cluster) -> None:
        wanted = self._task.args
        key = key_from_texts(read_secrets(int(wanted["key_descriptor"]), "key of a backup"))
        with open_store(wanted["store"]) as store:
            manifest = choose_backup(store, wanted["backup"], cluster.name, Trust(cluster.spec.backup_signers))
            self._receive(connection, "receive", read_snapshot(store, manifest, key))

    def _receive(self, connection: Connection, word: str, stdin: Iterable[bytes] = ()) -> bool:
        wanted = self._task.args
        argv = ["python3", "-IS", "-c", RECEIVE, wanted["folder"], wanted["sha256"], str(wanted["size"]), word]
        done = connection.run(argv, stdin=stdin, sudo=True, timeout=60 + int(wanted["size"]) / SLOWEST)
        if done.rc:
            raise CpkitError(f"the snapshot could not be written: {done.last_error}", node=connection.node.name)
        return bool(json.loads(done.stdout)["present"])
