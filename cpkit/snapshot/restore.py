"""Read what a restore needs to know about the control-plane nodes."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from cpkit.inventory.cluster import Cluster, Node
from cpkit.layout.paths import ENCRYPTION
from cpkit.pki.authorities import CA_KEYS
from cpkit.snapshot.agent.restore import read_restore
from cpkit.snapshot.manifests import EtcdStorage, Manifests, read_manifests
from cpkit.snapshot.model import Disk
from cpkit.snapshot.remote import run_agent
from cpkit.ssh import Connection, connect, fan_out

RESTORE_READ_TIMEOUT = 30.0  # seconds per node; summing the file sizes of a large database takes time
DONE, ABORTING = "done", "aborting"
# As in playbooks/plugins/modules/cpkit_restore.py.
RESTORE_STAGES = ("begun", "prepared", "held", "quiet", "switched", "committed", "started", "serving", DONE)


@dataclass(frozen=True)
class RestoreMarker:
    """The progress of a restore on one node."""

    restore: str = ""
    backup: str = ""
    stage: str = ""
    aside: str = ""  # where the old data is
    revision: int = 0  # the revision of the restored data
    rejected: bool = False  # the restored data failed its check and no API server has used it

    @property
    def under_way(self) -> bool:
        """Whether the restore is unfinished."""
        return self.stage != DONE

    def reached(self, stage: str) -> bool:
        """Check whether the restore is at this stage or a later one."""
        return self.stage in RESTORE_STAGES and RESTORE_STAGES.index(self.stage) >= RESTORE_STAGES.index(stage)


@dataclass(frozen=True)
class RestoreFacts:
    """The facts of one control-plane node, or an `error` if it could not be read."""

    error: str = ""
    hint: str = ""
    marker: RestoreMarker | None = None
    cluster: str = ""  # the cluster name in the node's marker
    digests: Mapping[str, str] = field(default_factory=dict)  # path -> SHA-256, empty for a missing file
    storage: EtcdStorage = field(default_factory=EtcdStorage)
    other_database: str = ""  # the running etcd's database, if it is outside the data directory
    duplicate_manifests: Mapping[str, str] = field(default_factory=dict)  # path -> component
    member: bool = False  # whether etcd has data here
    data_size: int = 0
    data_disk: Disk = field(default_factory=Disk)
    snapshot_disk: Disk = field(default_factory=Disk)
    etcdutl: str = ""
    kubernetes: str = ""

    @property
    def lacking(self) -> bool:
        """Whether the node lacks any of the binaries, units, CAs, or keys that the control plane needs."""
        files = all(digest for path, digest in self.digests.items() if path not in CA_KEYS)
        return not (self.error or (self.etcdutl and self.kubernetes and files))


def read_node_restore_facts(connection: Connection, cluster: Cluster, paths: tuple[str, ...] = ()) -> RestoreFacts:
    """Read the location and state of etcd's data on one node, and the digests of these files."""
    if not cluster.layout.managed:  # the encryption configuration may be at any path
        paths = tuple(path for path in paths if path != ENCRYPTION)
    static = cluster.layout.static_pods
    manifests = read_manifests(connection, timeout=RESTORE_READ_TIMEOUT) if static else Manifests()
    storage = replace(manifests.etcd, data_dir=manifests.etcd.data_dir or cluster.spec.etcd_data_dir)
    call = partial(
        read_restore, data_dir=storage.data_dir, paths=paths, static_pods=static, host_paths=manifests.host_paths
    )
    facts = run_agent(connection, call, RestoreFacts, timeout=RESTORE_READ_TIMEOUT)
    return replace(facts, storage=storage, duplicate_manifests=manifests.duplicates)


def read_restore_facts(cluster: Cluster, paths: tuple[str, ...]) -> dict[str, RestoreFacts]:
    """Read the restore facts of every control-plane node, with the digests of these files."""

    def read(node: Node) -> RestoreFacts:
        with connect(node) as connection:
            return read_node_restore_facts(connection, cluster, paths)

    results = fan_out(cluster.control_plane, read, deadline=RESTORE_READ_TIMEOUT + 5)
    return {
        name: result if isinstance(result, RestoreFacts) else RestoreFacts(error=result.message, hint=result.hint)
        for name, result in results.items()
    }
